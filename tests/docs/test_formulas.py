"""GitHub looks for formulas only after it has parsed the Markdown, and not within links."""

import re
from pathlib import Path

import pytest
from markdown_it import MarkdownIt

ROOT = Path(__file__).parents[2]
_CODE = re.compile(r"^```.*?^```|`[^`\n]*`", re.DOTALL | re.MULTILINE)
_FORMULA = re.compile(r"\$\$[^$]+\$\$|\$[^$]+\$")


def find_broken(page):
    """Return the formulas that Markdown changes or splits, or that are the text of a link."""
    page = _CODE.sub("code", page)
    if "$" not in page:
        return []
    text = ""
    in_link = False
    for block in MarkdownIt().enable("table").parse(page):
        for token in block.children or [block]:
            in_link = token.type == "link_open" or (in_link and token.type != "link_close")
            is_plain = token.type in ("text", "softbreak") and not in_link
            text += token.content if is_plain else "\0"
    text = "".join(text.split())
    broken = []
    for formula in _FORMULA.findall(page):
        source = "".join(formula.split())
        if source not in text or formula.count("~") > 1:  # GitHub strikes out ~this~
            broken.append(formula)
        text = text.replace(source, "", 1)
    return broken


@pytest.mark.parametrize(
    "page",
    [
        "$$\n\\mathrm{mean}_k \\sigma^2_{k}\n$$",
        "$(Wg)_t$ and $x_{t}$",
        "$c$ is [the factor $c$](page.md)",
        r"$a\,b$",
        "$$\na\n+ b\n$$",
        "|a|\n|-|\n|$|x|$|",
    ],
)
def test_rule_finds_broken_formulas(page):
    assert find_broken(page)


def test_formulas_survive_markdown():
    pages = {*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md")} - {*ROOT.glob("docs/api/**/*.md")}
    broken = [(page.name, x) for page in pages for x in find_broken(page.read_text("utf-8"))]
    assert broken == []
