"""Keeps the members' replicas equal, and divides the data among them."""
