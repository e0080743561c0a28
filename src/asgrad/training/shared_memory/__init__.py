"""Training on threads that share one model in memory."""
