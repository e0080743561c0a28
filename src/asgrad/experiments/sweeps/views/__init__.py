"""The tables, figures and HTML report of a sweep."""
