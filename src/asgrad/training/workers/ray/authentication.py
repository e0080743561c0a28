"""Recognizing that a Ray cluster rejects the token of this process."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from types import ModuleType

from asgrad.errors import AsgradError


def check_token(ray: ModuleType, address: str) -> None:
    """Raise if the cluster at `address` rejects the token; leave other failures to `ray.init`.

    `ray.init` would try for 20 seconds and print a line per attempt. Ray has no public call that
    tries once, so this does nothing if the private ones have changed.
    """
    if "://" in address:  # Ray's client does not repeat a rejected attempt
        return
    try:
        setup = ray._private.authentication.authentication_token_setup
        server = ray._private.services.canonicalize_bootstrap_address(address)
        if address == "auto":  # as ray.init does
            setup.maybe_enable_token_auth_if_token_available(warn_if_disabled=False)
        setup.ensure_token_if_auth_enabled(create_token_if_missing=False)
        with _discard_stderr():
            ray._raylet.GcsClient(address=server)
    except Exception as error:  # Ray raises its own exception types
        raise_if_token_rejected(error, address)


def raise_if_token_rejected(error: BaseException, address: str) -> None:
    """Raise a one-line error, without Ray's tracebacks, if a token is the cause of `error`."""
    cause: BaseException | None = error
    while cause is not None:
        if type(cause).__name__ == "AuthenticationError" or "InvalidAuthToken" in str(cause):
            raise AsgradError(
                f"Ray: the token for the cluster at {address} is wrong or missing. Set "
                "RAY_AUTH_MODE=token, and put the cluster's token in RAY_AUTH_TOKEN or "
                "~/.ray/auth_token."
            ) from None
        cause = cause.__cause__


@contextmanager
def _discard_stderr() -> Iterator[None]:
    """Discard what is written to file descriptor 2, where Ray's C++ code logs."""
    with open(os.devnull, "wb") as null, open(os.dup(2), "wb") as original:
        os.dup2(null.fileno(), 2)
        try:
            yield
        finally:
            os.dup2(original.fileno(), 2)
