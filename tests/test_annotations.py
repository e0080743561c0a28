"""Only compiled kernels may lack type annotations.

mypy can allow unannotated functions only per module, with ``# mypy: allow-untyped-defs``. This test
checks that those modules use the exemption for nothing but kernels.
"""

import ast
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

SOURCE = Path(__file__).parents[1] / "src/asgrad"
COMPILERS = {
    "intrinsic",
    "compiled",
    "inlined",
    "noinline",
    "jitable",
    "njit",
    "_compile",
    "bind_loop",
}
# Compiled indirectly: kernels and rules by their base class, and the template of chained encoders.
INDIRECT_KERNELS = {"kernel", "rule", "_encode"}


def is_annotated(function):
    return function.returns is not None or any(
        argument.annotation for argument in ast.walk(function.args) if isinstance(argument, ast.arg)
    )


def names_in(node):
    return {getattr(child, "id", getattr(child, "attr", None)) for child in ast.walk(node)}


def compiled_by_call(trees):
    """Return the names that are passed to a compiler, as in ``compiled(SIGNATURE)(loop)``."""
    calls = (node for tree in trees for node in ast.walk(tree) if isinstance(node, ast.Call))
    return {
        name
        for call in calls
        if names_in(call.func) & COMPILERS
        for argument in call.args
        for name in names_in(argument)
    }


def unannotated_python_functions(node, kernels):
    for child in ast.iter_child_nodes(node):
        if isinstance(child, ast.FunctionDef):
            decorators = {name for item in child.decorator_list for name in names_in(item)}
            if decorators & COMPILERS or child.name in kernels:
                continue
            if not is_annotated(child):
                yield child.name
        yield from unannotated_python_functions(child, kernels)


def test_unannotated_functions_are_kernels():
    # kernels/ itself consists of code generators that Numba calls.
    paths = [path for path in SOURCE.rglob("*.py") if path.parent != SOURCE / "kernels"]
    trees = {path: ast.parse(path.read_text("utf-8")) for path in paths}
    kernels = compiled_by_call(trees.values()) | INDIRECT_KERNELS
    assert not [
        f"{path.relative_to(SOURCE)}: {name}"
        for path, tree in trees.items()
        for name in unannotated_python_functions(tree, kernels)
    ]


def test_plain_function_is_reported():
    tree = ast.parse("@inlined\ndef kernel(x): ...\ndef typed(x: int): ...\ndef plain(x): ...")
    assert list(unannotated_python_functions(tree, set())) == ["plain"]
