"""The pure rules of meetings, rounds, shares of the data and the outer step."""
