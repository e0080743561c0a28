"""Entry point of `python -m asgrad`, equivalent to the `asgrad` script."""

import os
import sys

# `python -m` puts the current folder first on the path, where its files could shadow our imports.
if not sys.flags.safe_path and os.path.isdir(sys.path[0]) and os.path.samefile(sys.path[0], "."):
    del sys.path[0]

from asgrad.cli import main

main()
