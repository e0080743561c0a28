"""The page of a run: one HTML file that holds all it needs, also the library that draws."""

from asgrad.report.page.document import write_page, write_page_if_available

__all__ = ["write_page", "write_page_if_available"]
