"""The searches for the best stepsize and parameter of each method, one per protocol."""
