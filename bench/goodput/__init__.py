"""One scripted day of faults, for Papilio, torchft and torchrun."""
