"""A check that the private Numba API which this package overrides still exists.

If Numba renamed an overridden method, the override would silently never be called. One of them
prevents wrong machine code, so importing `asgrad.kernels` fails instead.
"""

from __future__ import annotations

from collections.abc import Iterator
from pkgutil import resolve_name

import numba

from asgrad.errors import AsgradError

TESTED_VERSION = "0.68"
"""The newest minor version of Numba that is tested. pyproject.toml excludes newer ones."""

HOOKS = {
    "numba.core.caching:FunctionCache": ("_index_key", "load_overload", "save_overload"),
    "numba.core.caching:IndexDataCacheFile": ("_load_index", "load", "save"),
    "numba.core.codegen:JITCodeLibrary": (
        "_finalize_dynamic_globals",
        "_finalize_final_module",
        "_optimize_final_module",
        "add_ir_module",
        "codegen",
        "get_pointer_to_function",
    ),
    "numba.core.compiler:Compiler": ("_compile_bytecode", "compile_extra", "define_pipelines"),
    "numba.core.registry:CPUDispatcher": (
        "_rebuild",
        "_reduce_states",
        "_search_new_conversions",
        "get_call_template",
        "get_compile_result",
        "get_overload",
    ),
    "numba.core.types:Function": ("get_call_type",),
}
"""The methods that asgrad overrides or that its overrides call, by Numba class."""


def check_hooks() -> None:
    """Raise if the installed Numba lacks an attribute that asgrad overrides."""
    if missing := next(_missing_hooks(), None):
        raise AsgradError(
            f"Numba {numba.__version__} is not supported because it has no {missing}; install a "
            f'tested version with pip install "numba=={TESTED_VERSION}.*".'
        )


def _missing_hooks() -> Iterator[str]:
    """Yield the dotted name of each required attribute that Numba lacks."""
    for path, names in HOOKS.items():
        for name in names:
            try:
                resolve_name(f"{path}.{name}")
            except ImportError, AttributeError:
                yield f"{path.replace(':', '.')}.{name}"
    # The field that makes symbol names unique exists only on instances.
    try:
        identity = resolve_name("numba.core.bytecode:FunctionIdentity").from_function(check_hooks)
    except ImportError, AttributeError:
        identity = None
    if not hasattr(identity, "unique_id"):
        yield "numba.core.bytecode.FunctionIdentity.unique_id"


check_hooks()
