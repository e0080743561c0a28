"""The `asgrad` command-line interface. `app.py` lists the commands."""

try:
    from asgrad.cli.entry import main
except KeyboardInterrupt:  # Ctrl-C during imports
    import sys

    sys.stderr.write("asgrad: interrupted.\n")
    sys.exit(130)

__all__ = ["main"]
