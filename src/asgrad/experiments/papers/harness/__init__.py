"""Machinery that several paper experiments share: running, tuning, measuring and plotting."""
