"""The error for objects of the user's that another process cannot take over."""

from asgrad.errors import AsgradError

COPY_ADVICE = (
    "Other processes do not run your files, so they lack the effects of a setup, such as a default "
    "dtype. Move imports of your modules out of functions, and draw random numbers from rng. If "
    "each process must import your modules itself, as for a lock or a connection, or if a "
    "difference is intended, set ASGRAD_SEND_MODULES=0."
)


class CopyError(AsgradError):
    """An object cannot be copied to another process, or its copy does not behave like it."""
