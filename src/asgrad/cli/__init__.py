"""The command line; `app.py` lists its commands."""

try:
    from asgrad.cli.entry import main
except KeyboardInterrupt:  # Ctrl-C while modules are imported
    import sys

    sys.stderr.write("asgrad: interrupted.\n")
    sys.exit(130)

__all__ = ["main"]
