"""The HTML report: one self-contained file that includes the Plotly library."""
