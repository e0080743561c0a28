import gc

import numpy as np
import pytest
from numba import config, types
from numba.core.compiler import Flags
from numba.core.errors import TypingError

from asgrad.kernels import compiled, inlined
from asgrad.kernels.compiler import _Flags


def test_flags_compare_by_value():
    plain, given, other = _Flags(), _Flags(), _Flags()
    given.boundscheck = Flags.options["boundscheck"].default
    other.boundscheck = True
    assert plain == given == plain.copy()
    assert hash(plain) == hash(given)
    assert plain != other
    assert {plain: 1}.get(other) is None


def test_helper_gets_machine_code_only_for_python_calls():
    @inlined
    def doubled(x):
        return 2 * x

    @compiled(types.float64(types.float64))
    def kernel(x):
        return doubled(x) + 1

    assert kernel(3.0) == 7.0
    doubled._bare.compile((types.float64,))  # not compiled yet if the kernel came from the cache
    (result,) = doubled._bare.overloads.values()
    assert result.library.get_pointer_to_function(result.fndesc.llvm_func_name) == 0
    assert doubled(np.float64(3.0)) == 6.0


def test_numba_is_restored_after_compile_error():
    @inlined
    def wrong(x):
        return x[0]

    @compiled(types.float64(types.float64))
    def kernel(x):
        return wrong(x + 1)

    before = types.Function.get_call_type
    with pytest.raises(TypingError, match="getitem"):
        kernel(1.0)
    assert types.Function.get_call_type is before
    assert gc.isenabled()


def as_builtin(function):
    """Make a function look as if it were defined in asgrad."""
    function.__module__ = "asgrad.made_up"
    return function


@pytest.mark.skipif(bool(config.BOUNDSCHECK), reason="indexes out of bounds on purpose")
def test_computed_negative_index_wraps_only_in_user_kernels():
    def user_read(x, i):
        return x[i]

    def builtin_read(x, i):
        return x[i]

    def builtin_write(x, i):
        x[i, i] = 7.0

    numbers = np.arange(9.0)
    assert inlined(user_read)(numbers[3:6], -1) == 5.0
    assert (
        inlined(as_builtin(builtin_read))(numbers[3:6], -1) == 2.0
    )  # the element before the slice
    inlined(as_builtin(builtin_write))(numbers[4:8].reshape(2, 2), -1)
    assert numbers.tolist() == [0, 7, 2, 3, 4, 5, 6, 7, 8]


def test_negative_constants_and_slices_wrap_in_builtin_kernels():
    def ends(x, i):
        x[i, -2] = x[-1, i]
        return x[0][-1], x[i, -1], x[i - 2 :][0, 0], x[i, i - 2 :][0]

    table = np.arange(9.0).reshape(3, 3)
    assert inlined(as_builtin(ends))(table, 1) == (2.0, 5.0, 6.0, 5.0)
    assert table[1].tolist() == [3.0, 7.0, 5.0]
