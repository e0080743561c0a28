"""The tables, figures and HTML report of a comparison."""
