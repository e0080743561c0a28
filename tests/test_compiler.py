import gc

import numpy as np
import pytest
from numba import types
from numba.core.compiler import Flags
from numba.core.errors import TypingError

from asgrad.compiler import _Flags
from asgrad.kernels import compiled, inlined


def test_options_are_equal_where_their_values_are_however_they_were_set():
    plain, given, other = _Flags(), _Flags(), _Flags()
    given.boundscheck = Flags.options["boundscheck"].default
    other.boundscheck = True
    assert plain == given == plain.copy()
    assert hash(plain) == hash(given)
    assert plain != other
    assert {plain: 1}.get(other) is None


def test_a_helper_is_the_machines_once_python_calls_it_and_not_for_kernels_alone():
    @inlined
    def doubled(x):
        return 2 * x

    @compiled(types.float64(types.float64))
    def kernel(x):
        return doubled(x) + 1

    assert kernel(3.0) == 7.0
    doubled._bare.compile((types.float64,))  # not yet, if the kernel's machine code was kept
    (made,) = doubled._bare.overloads.values()
    assert made.library.get_pointer_to_function(made.fndesc.llvm_func_name) == 0
    assert doubled(np.float64(3.0)) == 6.0


def test_numba_is_left_as_it_was_also_by_what_cannot_be_compiled():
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
