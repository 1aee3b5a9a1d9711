"""A member's tensors: the outer weights, and how its ranks divide the model."""
