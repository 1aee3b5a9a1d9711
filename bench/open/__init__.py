"""The demo of an open job."""
