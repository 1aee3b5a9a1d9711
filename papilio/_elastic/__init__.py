"""Training whose members leave and return: everything behind ``papilio.attach()``."""
