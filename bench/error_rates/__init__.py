"""The error rates of `compare`'s verdict, from a fast simulator of small linear models."""
