"""Jobs whose members join over the internet with an invitation."""
