"""Print the lowest version of each dependency that pyproject.toml allows, as pip reads them."""

import re
import tomllib
from pathlib import Path

project = tomllib.loads(Path("pyproject.toml").read_text("utf-8"))["project"]
extras = project["optional-dependencies"]
del extras["flower"]  # Flower itself asks for newer versions of what others take older ones of
del extras["soak"]  # what examples need, not asgrad
for line in [*project["dependencies"], *(line for extra in extras.values() for line in extra)]:
    if found := re.fullmatch(r"([\w-]+)>=([\w.]+)", line):
        print("==".join(found.groups()))
    elif not re.match(r"asgrad\[|[\w-]+==", line):  # pins are of the tools and the newest versions
        raise SystemExit(f"pyproject.toml: {line!r} names no lowest version.")
