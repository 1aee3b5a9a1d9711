"""Jobs that anybody can apply to with a public join code. None of it needs torch."""
