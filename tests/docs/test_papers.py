"""The pages on the papers agree with the experiments on what was read."""

import re
from pathlib import Path

import pytest

from asgrad import papers
from asgrad._utils.catalog import catalogue

FOLDER = Path(__file__).parents[2] / "docs/papers"
PAGES = sorted({path.name for path in FOLDER.glob("*.md")} - {"index.md", "protocol.md"})


@pytest.mark.parametrize("page", PAGES)
def test_only_a_full_text_is_reproduced(page):
    text = (FOLDER / page).read_text("utf-8")
    names = re.findall(r"<!-- verdicts: (\S+) -->", text)
    (based_on,) = {catalogue(papers)[name].based_on for name in names}
    index = (FOLDER / "index.md").read_text("utf-8")
    sources = re.findall(rf"\]\({re.escape(page)}\)\|([^|]*)\|", index)
    assert any(source.startswith(based_on) for source in sources)
    assert ("reproduced" in text) == (based_on == "full text")
