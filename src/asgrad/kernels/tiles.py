# mypy: allow-untyped-defs
"""The wide vectors, bit masks and stack buffers of the matrix product.

A *block* is a part of the left operand with up to `BLOCK` rows and columns. A *panel* is a part of
the right operand with up to `BLOCK` rows of `PANEL_BYTES`. A *tile* is the part of the result that
is held in registers; only its size depends on the processor.
"""

from __future__ import annotations

from llvmlite import ir
from numba import types
from numba.core import cgutils
from numba.extending import intrinsic

from asgrad.kernels.simd import _broadcast, _element_pointer, _elementwise, _SimdVector
from asgrad.kernels.target import target_processor

BLOCK = 64  # the bits of a mask
PANEL_BYTES = 256  # eight AVX2 registers


def _suffix(kind):
    """Return the spelling of a vector type in the names of LLVM's intrinsics."""
    return f"v{kind.count}{kind.element.intrinsic_name}"


def _call(builder, name, result, *args):
    """Call the LLVM intrinsic `name`, which returns the type `result`."""
    kind = ir.FunctionType(result, [arg.type for arg in args])
    return builder.call(builder.module.declare_intrinsic(name, (), kind), args)


def _load_factor(context, builder, signature, args):
    """Return array[index] in every element, for the arguments (array, index, vector, ...)."""
    kind = args[2].type
    pointer, _ = _element_pointer(context, builder, signature, args, kind.element)
    return _broadcast(builder, builder.load(pointer), kind)


@intrinsic
def scale(typing, array, index, vector):
    """Return array[index] · vector."""

    def emit(context, builder, signature, args):
        return builder.fmul(_load_factor(context, builder, signature, args), args[2])

    return vector(array, types.int64, vector), emit


@intrinsic
def scale_add(typing, array, index, vector, total):
    """Return array[index] · vector + total, rounded once."""

    def emit(context, builder, signature, args):
        factor = _load_factor(context, builder, signature, args)
        return _call(builder, f"llvm.fma.{_suffix(factor.type)}", factor.type, factor, *args[2:])

    return vector(array, types.int64, vector, vector), emit


def _zero_row(array, n_bytes):
    """Return the signature and code generator of (a zero vector of `n_bytes`, its width)."""
    width = 8 * n_bytes // array.dtype.bitwidth
    kind = types.Tuple([_SimdVector(array.dtype, width), types.int64])

    def emit(context, builder, signature, args):
        zero = ir.Constant(context.get_value_type(kind[0]), None)
        return context.make_tuple(builder, kind, [zero, ir.IntType(64)(width)])

    return kind(array), emit


@intrinsic
def zero_tile_row(typing, array):
    """Return a zero vector of which seven fit into the registers, and its width."""
    return _zero_row(array, 128 if "+avx512f" in target_processor()[1] else 64)


@intrinsic
def zero_narrow_row(typing, array):
    """Return a zero vector that is half as wide as a tile, and its width."""
    return _zero_row(array, 64 if "+avx512f" in target_processor()[1] else 32)


@intrinsic
def zero_panel_row(typing, array):
    """Return a zero vector as wide as a panel, and its width."""
    return _zero_row(array, PANEL_BYTES)


def _stack_array(dtype, size, *arguments):
    """Return the signature and code generator of an uninitialized array on the stack."""
    kind = types.Array(dtype, 1, "C")

    def emit(context, builder, signature, args):
        with builder.goto_entry_block():
            data = builder.alloca(context.get_value_type(dtype), size)
        data.align = 64
        array = context.make_array(kind)(context, builder)
        step = cgutils.intp_t(dtype.bitwidth // 8)
        context.populate_array(
            array, data=data, shape=[step.type(size)], strides=[step], itemsize=step, meminfo=None
        )
        return array._getvalue()

    return kind(*arguments), emit


@intrinsic
def allocate_panel(typing, array):
    """Return a flat panel with the dtype of `array`, which is valid until the caller returns."""
    return _stack_array(array.dtype, BLOCK * 8 * PANEL_BYTES // array.dtype.bitwidth, array)


@intrinsic
def allocate_masks(typing):
    """Return one integer per row of a block, valid until the caller returns."""
    return _stack_array(types.int64, BLOCK)


@intrinsic
def nonzero_bits(typing, vector):
    """Return an integer whose bit i is set unless element i of `vector` is zero."""

    def emit(context, builder, signature, args):
        flags = builder.fcmp_unordered("!=", args[0], ir.Constant(args[0].type, None))
        return builder.zext(builder.bitcast(flags, ir.IntType(vector.width)), ir.IntType(64))

    return types.int64(vector), emit


@intrinsic
def count_ones(typing, bits):
    """Return the number of set bits."""
    return _elementwise(lambda builder, a: builder.ctpop(a), bits)


@intrinsic
def lowest_one(typing, bits):
    """Return the position of the lowest set bit, which must exist."""
    return _elementwise(lambda builder, a: builder.cttz(a, cgutils.true_bit), bits)


@intrinsic
def clear_lowest_one(typing, bits):
    """Return bits & (bits − 1). In Numba, that subtraction is undefined if only bit 63 is set."""
    return _elementwise(lambda builder, a: builder.and_(a, builder.sub(a, a.type(1))), bits)


def _mask_first(builder, kind, count):
    """Return whether `count` elements fill a vector of the type `kind`, and their mask."""
    count = builder.trunc(count, cgutils.int32_t)
    indices = ir.Constant(ir.VectorType(count.type, kind.count), list(range(kind.count)))
    mask = builder.icmp_signed("<", indices, _broadcast(builder, count, indices.type))
    return builder.icmp_signed(">=", count, count.type(kind.count)), mask


@intrinsic
def load_first(typing, array, index, vector, count):
    """Return `vector` with up to `count` first elements read from array[index:]."""

    def emit(context, builder, signature, args):
        kind = args[2].type
        pointer, alignment = _element_pointer(context, builder, signature, args, kind)
        is_full, mask = _mask_first(builder, kind, args[3])
        result = cgutils.alloca_once(builder, kind)
        with builder.if_else(is_full, likely=True) as (full, partial):  # masking is slow
            with full:
                builder.store(builder.load(pointer, align=alignment), result)
            with partial:
                name = f"llvm.masked.load.{_suffix(kind)}.p0"
                operands = pointer, cgutils.int32_t(alignment), mask, args[2]
                builder.store(_call(builder, name, kind, *operands), result)
        return builder.load(result)

    return vector(array, types.int64, vector, types.int64), emit


@intrinsic
def store_first(typing, array, index, vector, count):
    """Write up to `count` first elements of `vector` to array[index:]."""

    def emit(context, builder, signature, args):
        kind = args[2].type
        pointer, alignment = _element_pointer(context, builder, signature, args, kind)
        is_full, mask = _mask_first(builder, kind, args[3])
        with builder.if_else(is_full, likely=True) as (full, partial):
            with full:
                builder.store(args[2], pointer, align=alignment)
            with partial:
                name = f"llvm.masked.store.{_suffix(kind)}.p0"
                operands = args[2], pointer, cgutils.int32_t(alignment), mask
                _call(builder, name, ir.VoidType(), *operands)
        return context.get_dummy_value()

    return types.none(array, types.int64, vector, types.int64), emit
