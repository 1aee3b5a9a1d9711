"""The store of a job on several nodes, which survives the loss and return of any of them."""
