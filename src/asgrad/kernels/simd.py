"""Eight numbers at once, in compiled code, for sums that stay in registers along a run of numbers.

LLVM makes such instructions of a loop over lanes by itself, but at every entry of a row it asks
again whether arrays overlap, and puts the sums back to memory. The bits are those of the plain
loop: each lane has its own sum, in the same order.

Whatever takes eights takes single numbers too, so that a loop can be written once for both.
"""

from __future__ import annotations

from collections.abc import Callable

from llvmlite import ir
from numba import types
from numba.extending import intrinsic, models, register_model

SIMD_WIDTH = 8


class _Eight(types.Type):  # type: ignore[misc]
    """Eight floats of one type."""

    def __init__(self, dtype):
        self.dtype = dtype
        super().__init__(name=f"Eight({dtype})")


@register_model(_Eight)
class _Model(models.PrimitiveModel):  # type: ignore[misc]
    """A vector of LLVM's."""

    def __init__(self, manager, kind):
        one = manager.lookup(kind.dtype).get_value_type()
        super().__init__(manager, kind, ir.VectorType(one, SIMD_WIDTH))


def _place(context, builder, signature, args, like):
    """Return where numbers of a flat array begin, as of type `like`, and how they are aligned."""
    kind, at = signature.args[0], args[1]
    begin = context.make_array(kind)(context, builder, args[0]).data
    place = builder.bitcast(builder.gep(begin, [at]), like.as_pointer())
    return place, kind.dtype.bitwidth // 8


def _everywhere(builder, number, like):
    """Return a number eight times where `like` is eight; else as it is."""
    if number.type == like:
        return number
    free, place = ir.Constant(like, ir.Undefined), ir.IntType(32)
    first = builder.insert_element(free, number, place(0))
    zeros = ir.Constant(ir.VectorType(place, SIMD_WIDTH), [0] * SIMD_WIDTH)
    return builder.shuffle_vector(first, free, zeros)


def _elementwise(operation: Callable, *args: types.Type) -> tuple[types.Type, Callable]:
    """Return the type of `operation` of eights or of numbers, and what emits it.

    Numbers among eights stand for eight of them.
    """
    kind = next((one for one in args if isinstance(one, _Eight)), args[0])

    def emit(context, builder, signature, values):
        like = context.get_value_type(kind)
        return operation(builder, *(_everywhere(builder, one, like) for one in values))

    return kind(*args), emit


@intrinsic
def plus(typing, one, other):
    """Return one + other."""
    return _elementwise(lambda builder, a, b: builder.fadd(a, b), one, other)


@intrinsic
def minus(typing, one, other):
    """Return one − other."""
    return _elementwise(lambda builder, a, b: builder.fsub(a, b), one, other)


@intrinsic
def times(typing, one, other):
    """Return one · other."""
    return _elementwise(lambda builder, a, b: builder.fmul(a, b), one, other)


@intrinsic
def divide(typing, one, other):
    """Return one / other."""
    return _elementwise(lambda builder, a, b: builder.fdiv(a, b), one, other)


@intrinsic
def select_greater(typing, one, other, then, otherwise):
    """Return `then` where one > other, else `otherwise`."""
    return _elementwise(
        lambda builder, a, b, c, d: builder.select(builder.fcmp_ordered(">", a, b), c, d),
        *(one, other, then, otherwise),
    )


@intrinsic
def plus_product(typing, sums, factor, eight):
    """Return sums + factor · eight, rounded twice, as of a plain loop."""
    return _elementwise(
        lambda builder, a, b, c: builder.fadd(a, builder.fmul(b, c)), sums, factor, eight
    )


@intrinsic
def multiply_add(typing, a, b, c):
    """Return a · b + c, rounded once: to the same bits on every processor."""

    def operation(builder, *numbers):
        kind = numbers[0].type
        name = "llvm.fma.f64" if kind == ir.DoubleType() else f"llvm.fma.v{SIMD_WIDTH}f64"
        call = ir.FunctionType(kind, [kind] * 3)
        return builder.call(builder.module.declare_intrinsic(name, (), call), numbers)

    return _elementwise(operation, a, b, c)


@intrinsic
def maximum(typing, one, other):
    """Return `other` where it is the larger one, else `one`: as Python's max does."""
    return _elementwise(
        lambda builder, a, b: builder.select(builder.fcmp_ordered(">", b, a), b, a), one, other
    )


@intrinsic
def count_at_least(typing, count, one, other):
    """Return `count`, and one more where one >= other."""

    def operation(builder, count, one, other):
        reached = builder.uitofp(builder.fcmp_ordered(">=", one, other), count.type)
        return builder.fadd(count, reached)

    return _elementwise(operation, count, one, other)


@intrinsic
def keep_last(typing, eight, count):
    """Return an eight whose last `count` numbers are kept; the others are 0."""

    def emit(context, builder, signature, args):
        kind = ir.VectorType(ir.IntType(64), SIMD_WIDTH)
        left = ir.Constant(kind, list(range(SIMD_WIDTH, 0, -1)))
        kept = builder.icmp_signed("<=", left, _everywhere(builder, args[1], kind))
        return builder.select(kept, args[0], ir.Constant(args[0].type, [0.0] * SIMD_WIDTH))

    return eight(eight, types.int64), emit


@intrinsic
def power_of_two(typing, shifted):
    """Return 2^k of the whole number k = shifted − 1.5 · 2^52, with −1022 <= k <= 1023."""

    def operation(builder, shifted):
        number = ir.IntType(64)
        is_one = shifted.type == ir.DoubleType()
        kind = number if is_one else ir.VectorType(number, SIMD_WIDTH)
        bias, place = (ir.Constant(kind, n if is_one else [n] * SIMD_WIDTH) for n in (1023, 52))
        exponent = builder.add(builder.bitcast(shifted, kind), bias)
        return builder.bitcast(builder.shl(exponent, place), shifted.type)

    return _elementwise(operation, shifted)


@intrinsic
def to_float64(typing, eight):
    """Return the same as float64."""
    kind = _Eight(types.float64) if isinstance(eight, _Eight) else types.float64

    def emit(context, builder, signature, args):
        wide = context.get_value_type(kind)
        return args[0] if args[0].type == wide else builder.fpext(args[0], wide)

    return kind(eight), emit


@intrinsic
def round_like(typing, eight, like):
    """Return float64 numbers in the precision of `like`, which are as many."""

    def emit(context, builder, signature, args):
        return args[0] if args[0].type == args[1].type else builder.fptrunc(args[0], args[1].type)

    return like(eight, like), emit


@intrinsic
def zero_vector(typing, array):
    """Return eight zeros, of the type of an array."""

    def emit(context, builder, signature, args):
        return ir.Constant(context.get_value_type(signature.return_type), [0.0] * SIMD_WIDTH)

    return _Eight(array.dtype)(array), emit


@intrinsic
def load(typing, array, index, like=None):
    """Return array[index], ..., array[index + 7]; the first, if `like` is a number.

    Of an array without gaps, as if it were flat; 0 <= index is not checked.
    """
    is_one = like is not None and not isinstance(like, _Eight)
    kind = array.dtype if is_one else _Eight(array.dtype)

    def emit(context, builder, signature, args):
        like = context.get_value_type(kind)
        place, alignment = _place(context, builder, signature, args, like)
        found = builder.load(place)
        found.align = alignment
        return found

    return kind(array, types.int64, like or types.Omitted(None)), emit


@intrinsic
def store(typing, array, index, eight):
    """Write eight numbers to array[index], ..., array[index + 7], or one to the first; rounded."""
    kind = _Eight(array.dtype) if isinstance(eight, _Eight) else array.dtype

    def emit(context, builder, signature, args):
        like = context.get_value_type(kind)
        found = args[2] if args[2].type == like else builder.fptrunc(args[2], like)
        place, alignment = _place(context, builder, signature, args, like)
        builder.store(found, place).align = alignment
        return context.get_dummy_value()

    return types.none(array, types.int64, eight), emit
