"""Print the length of each page of the manual, and the totals against their budgets.

A word is whatever stands between spaces, as for `wc -w`: code, output and table rules count.
The optional argument is the root of another checkout.
"""

import re
import sys
from pathlib import Path

ROOT = Path(__file__).parents[1]
TOTALS = {"manual": 84_600, "core path": 20_000, "README": 900}


def count_words(path: Path) -> int:
    """Return the number of words in a file."""
    return len(path.read_text("utf-8").split())


def count_pages(root: Path) -> dict[str, int]:
    """Return the words of each written page, by its name in a table of contents."""
    docs = root / "docs"
    paths = {path.relative_to(docs).with_suffix("").as_posix(): path for path in docs.rglob("*.md")}
    return {name: count_words(paths[name]) for name in sorted(paths) if not name.startswith("api/")}


def core_pages(root: Path) -> set[str]:
    """Return the home page and the pages that its table of contents lists before the reference."""
    home = (root / "docs/index.md").read_text("utf-8")
    contents = home.partition("```{toctree}")[2].partition(":caption: Reference")[0]
    return {"index", *re.findall(r"^[\w/-]+$", contents, re.MULTILINE)}


def count_totals(root: Path) -> dict[str, int]:
    """Return the words of each part in TOTALS."""
    pages = count_pages(root)
    return {
        "manual": sum(pages.values()),
        "core path": sum(pages.get(name, 0) for name in core_pages(root)),
        "README": count_words(root / "README.md"),
    }


def print_row(name: str, words: int, budget: int | None = None) -> None:
    """Print one line of the table."""
    excess = f"  {words - budget} too many" if budget and words > budget else ""
    print(f"{name:<38}{words:>7}{budget or '':>7}{excess}".rstrip())


if __name__ == "__main__":
    root = Path(sys.argv[1]) if sys.argv[1:] else ROOT
    pages = count_pages(root)
    core = core_pages(root)
    for name, words in pages.items():
        print_row(f"{name} (core)" if name in core else name, words)
    print()
    for part, words in count_totals(root).items():
        print_row(part, words, TOTALS[part])
