"""The frames and the stored pieces that miners and validators exchange."""
