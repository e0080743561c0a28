"""Text, figures and HTML pages that the features build their own reports from."""
