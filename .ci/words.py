"""Print the length of each page of the manual, and of each part.

A word is whatever stands between spaces, as for `wc -w`: code, output and table rules count.
The generated pages in docs/api do not count.
The optional argument is the root of another checkout.
"""

import re
import sys
from pathlib import Path

ROOT = Path(__file__).parents[1]
OTHER_FILES = ("CHANGELOG.md", "CONTRIBUTING.md", "bench/README.md")
TOCTREE = re.compile(r"^```\{toctree\}\n(?::caption: (.*?)\n)?(.*?)^```", re.DOTALL | re.MULTILINE)


def count_words(path: Path) -> int:
    """Return the number of words in a file."""
    return len(path.read_text("utf-8").split())


def count_pages(root: Path) -> dict[str, int]:
    """Return the words of each written page, by its name in a table of contents."""
    docs = root / "docs"
    paths = {path.relative_to(docs).with_suffix("").as_posix(): path for path in docs.rglob("*.md")}
    return {name: count_words(paths[name]) for name in sorted(paths) if not name.startswith("api/")}


def list_entries(docs: Path, folder: Path, toctree: str) -> list[str]:
    """Return the written pages of a table of contents in `folder`, and the pages that they list."""
    names = []
    for entry in re.findall(r"^(?!api/)[\w/-]+$", toctree, re.MULTILINE):
        path = folder / f"{entry}.md"
        names.append(path.relative_to(docs).with_suffix("").as_posix())
        for _, nested in TOCTREE.findall(path.read_text("utf-8")):
            names += list_entries(docs, path.parent, nested)
    return names


def list_parts(root: Path) -> dict[str, list[str]]:
    """Return the pages under each caption of the sidebar. The start page is a guide."""
    docs = root / "docs"
    toctrees = TOCTREE.findall((docs / "index.md").read_text("utf-8"))
    parts = {caption: list_entries(docs, docs, toctree) for caption, toctree in toctrees}
    parts["Guides"].append("index")
    return parts


def count_totals(root: Path) -> dict[str, int]:
    """Return the words of each part. Another checkout is divided like this one."""
    pages = count_pages(root)
    totals = {"README": count_words(root / "README.md")}
    for part, names in list_parts(ROOT).items():
        totals[part] = sum(pages.get(name, 0) for name in names)
    return totals


def print_row(name: str, words: int) -> None:
    """Print one line of the table."""
    print(f"{name:<38}{words:>7}")


if __name__ == "__main__":
    root = Path(sys.argv[1]) if sys.argv[1:] else ROOT
    pages = count_pages(root)
    for name, words in pages.items():
        print_row(name, words)
    print()
    for part, words in count_totals(root).items():
        print_row(part, words)
    others = {name: count_words(root / name) for name in OTHER_FILES}
    for name, words in others.items():
        print_row(name, words)
    print_row("total, without the README", sum(pages.values()) + sum(others.values()))
