"""Datasets: file readers, downloads, table preprocessing and train/test splitting."""
