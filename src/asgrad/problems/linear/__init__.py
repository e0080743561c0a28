"""Logistic, softmax and least-squares regression, and their compiled kernels."""
