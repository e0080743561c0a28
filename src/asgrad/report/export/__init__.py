"""Figures and tables for publications: `asgrad export`, `Comparison.plot` and `to_latex`."""
