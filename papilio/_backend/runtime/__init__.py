"""What a process does when its groups start and end."""
