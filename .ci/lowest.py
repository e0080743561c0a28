"""Print the lowest allowed version of each dependency as a pip requirements file."""

import re
import tomllib
from pathlib import Path

project = tomllib.loads(Path("pyproject.toml").read_text("utf-8"))["project"]
extras = project["optional-dependencies"]
del extras["flower"]  # Flower requires newer versions of shared dependencies
del extras["soak"]  # needed only by examples
for line in [*project["dependencies"], *(line for extra in extras.values() for line in extra)]:
    # The lowest versions are tested on Linux, with Python 3.11 or 3.12.
    if line.endswith(("; sys_platform == 'win32'", "; python_version >= '3.14'")):
        continue
    if match := re.fullmatch(r"([\w-]+)>=([\w.]+)(?:,<[\w.]+)?", line):
        print("==".join(match.groups()))
    elif not re.match(r"asgrad\[|[\w-]+==", line):  # pinned tools are not tested at lower versions
        raise SystemExit(f"pyproject.toml: {line!r} names no lowest version.")
