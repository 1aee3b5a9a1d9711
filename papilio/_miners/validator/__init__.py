"""The part that runs on a validator: it serves miners, and adds and pays their updates."""
