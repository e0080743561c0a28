"""Decentralized training: each worker keeps a local model and exchanges it with its neighbors."""
