"""Makes the members' states equal: who sends the state to whom, and how it travels."""
