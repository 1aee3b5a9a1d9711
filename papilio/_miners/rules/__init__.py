"""The pure rules for the data, updates, audits and pay of miners."""
