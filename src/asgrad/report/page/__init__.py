"""The HTML report: one self-contained file that includes the Plotly library."""

from asgrad.report.page.document import write_page, write_page_if_available

__all__ = ["write_page", "write_page_if_available"]
