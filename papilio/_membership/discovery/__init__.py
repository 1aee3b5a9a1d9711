"""How a starting rank finds its job, and learns how the job began."""
