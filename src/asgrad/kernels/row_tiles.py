# mypy: allow-untyped-defs
"""The tiles of `row_products`: parts of a result whose sums stay in registers.

They are written in LLVM IR, because Numba would take far longer to compile the unrolled loops.
All helpers are functions, since the key of the disk cache does not follow methods.
"""

from __future__ import annotations

from llvmlite import ir
from numba import types
from numba.core import cgutils
from numba.extending import intrinsic

from asgrad.kernels.simd import _broadcast
from asgrad.kernels.target import target_processor
from asgrad.kernels.tiles import _call, _mask_first, _suffix

_int, _int32 = cgutils.intp_t, cgutils.int32_t
_ALIGNMENT = 4


def _has_wide_registers():
    return "+avx512f" in target_processor()[1]


def _registers(element, count):
    """Return the type of a vector that fills `count` registers."""
    n_bytes = count * (64 if _has_wide_registers() else 32)
    return ir.VectorType(element, n_bytes // (8 if element == ir.DoubleType() else 4))


def _at(builder, pointer, *offsets):
    for offset in offsets:
        pointer = builder.gep(pointer, [_int(offset) if type(offset) is int else offset])
    return pointer


def _get(builder, pointer, *offsets):
    return builder.load(_at(builder, pointer, *offsets))


def _prefetch(builder, pointer, *offsets):
    pointer = builder.bitcast(_at(builder, pointer, *offsets), cgutils.voidptr_t)
    _call(builder, "llvm.prefetch.p0", ir.VoidType(), pointer, *map(_int32, (0, 2, 1)))


def _load(builder, pointer, kind, count=None):
    """Return a vector of the type `kind`, of which only `count` values are read."""
    pointer = builder.bitcast(pointer, kind.as_pointer())
    if count is None:
        return builder.load(pointer, align=_ALIGNMENT)
    operands = pointer, _int32(_ALIGNMENT), _mask_first(builder, kind, count)[1], kind(None)
    return _call(builder, f"llvm.masked.load.{_suffix(kind)}.p0", kind, *operands)


def _store(builder, pointers, vectors, count):
    """Write up to `count` values of each vector."""
    kind = vectors[0].type
    pointers = [builder.bitcast(pointer, kind.as_pointer()) for pointer in pointers]
    is_full, mask = _mask_first(builder, kind, count)
    with builder.if_else(is_full, likely=True) as (full, partial):  # masking is slow
        with full:
            for pair in zip(vectors, pointers, strict=True):
                builder.store(*pair, align=_ALIGNMENT)
        with partial:
            for pair in zip(vectors, pointers, strict=True):
                name = f"llvm.masked.store.{_suffix(kind)}.p0"
                _call(builder, name, ir.VoidType(), *pair, _int32(_ALIGNMENT), mask)


def _pick(builder, left, right, order):
    """Return the elements at the positions `order` of two concatenated vectors."""
    return builder.shuffle_vector(left, right, ir.VectorType(_int32, len(order))(list(order)))


def _interleave(builder, sums):
    """Return up to four sums as the columns of a flat matrix."""
    vectors = [builder.load(total) for total in sums] * 4
    n = vectors[0].type.count
    low, high = (_pick(builder, vectors[i], vectors[i + 1], range(2 * n)) for i in (0, 2))
    return _pick(builder, low, high, [w * n + i for i in range(n) for w in range(len(sums))])


def _add(builder, total, factor, vector):
    """Add factor · vector to the variable `total`, with two roundings."""
    product = builder.fmul(_broadcast(builder, factor, vector.type), vector)
    builder.store(builder.fadd(builder.load(total), product), total)


def make_product(emit, *shape):
    """Return an intrinsic that computes at least one tile, from row `begin` to row `sizes[0]`.

    Its `arrays` are (table, rows, b, c). The result c has `width` columns of sums with `n_terms`
    terms. `emit` writes the code of the tile at row i and column w, and returns its number of rows.
    """

    @intrinsic
    def product(typing, arrays, begin, sizes):
        def generate(context, builder, signature, args):
            members = zip(arrays, cgutils.unpack_tuple(builder, args[0]), strict=True)
            pointers = [context.make_array(kind)(context, builder, v).data for kind, v in members]
            element = context.get_value_type(arrays[0].dtype)
            row = cgutils.alloca_once_value(builder, args[1])
            tile, done = builder.append_basic_block(), builder.append_basic_block()
            builder.branch(tile)
            builder.position_at_end(tile)
            i, (end, *others) = builder.load(row), cgutils.unpack_tuple(builder, args[2])
            i = builder.add(i, _int(emit(builder, element, pointers, (i, end, *others), *shape)))
            builder.store(i, row)
            builder.cbranch(builder.icmp_signed("<", i, end), tile, done)
            builder.position_at_end(done)
            return context.get_dummy_value()

        return types.none(arrays, types.int64, sizes), generate

    return product


def across_columns(builder, element, arrays, tile, span, transposes):
    """Add some rows of A b or Aᵀ b to c, in `span` registers each. Missing rows repeat the last."""
    (table, rows, b, c), (i, end, w, width, n_terms) = arrays, tile
    kind, height = _registers(element, span), 8 if _has_wide_registers() else 8 // span
    last, count = builder.sub(end, _int(1)), builder.sub(width, w)
    lines = [builder.add(i, _int(r)) for r in range(height)]
    lines = [builder.select(builder.icmp_signed("<", r, last), r, last) for r in lines]
    factors = [_at(builder, table, r if transposes else _get(builder, rows, r)) for r in lines]
    results = [_at(builder, c, builder.mul(r, width), w) for r in lines]
    sums = [cgutils.alloca_once_value(builder, _load(builder, p, kind, count)) for p in results]
    with builder.if_else(builder.icmp_signed(">=", count, _int(kind.count))) as branches:
        for branch, limit in zip(branches, (None, count), strict=True):  # masking is slow
            with branch, cgutils.for_range(builder, n_terms) as loop:
                k = loop.index
                vector = _load(builder, _at(builder, b, w, builder.mul(k, width)), kind, limit)
                offset = _get(builder, rows, k) if transposes else k
                if transposes:
                    _prefetch(builder, factors[0], offset, 32)
                else:
                    later = _get(builder, rows, i, 8, builder.and_(k, _int(height - 1)))
                    _prefetch(builder, table, later, k)
                for total, factor in zip(sums, factors, strict=True):
                    _add(builder, total, _get(builder, factor, offset), vector)
    _store(builder, results, [builder.load(total) for total in sums], count)
    return height


def along_row(builder, element, arrays, tile, span, length):
    """Set one row of A x, or add its terms of Aᵀ z, in `span` vectors of `length` columns.

    Instead of a mask, the last vector is moved back to end at `width`, but never before `w`.
    """
    (table, rows, b, c), (i, _, w, width, n_terms, transposes) = arrays, tile
    kind, last = ir.VectorType(element, length), builder.sub(width, _int(length))
    columns = [builder.add(w, _int(v * length)) for v in range(span)]
    columns[-1] = builder.select(builder.icmp_signed("<", columns[-1], last), columns[-1], last)

    def locate(matrix, row):
        return [_at(builder, matrix, builder.mul(row, width), column) for column in columns]

    def read(matrix, row):
        return [_load(builder, pointer, kind) for pointer in locate(matrix, row)]

    def write(row, vectors):
        for pointer, vector in zip(locate(c, row), vectors, strict=True):
            builder.store(vector, builder.bitcast(pointer, kind.as_pointer()), align=_ALIGNMENT)

    sample = _at(builder, table, _get(builder, rows, i))
    with builder.if_else(transposes) as (backward, forward):
        with backward:
            slopes = read(b, i)
            with cgutils.for_range(builder, n_terms) as loop:
                entry = _broadcast(builder, _get(builder, sample, loop.index), kind)
                pairs = zip(read(c, loop.index), slopes, strict=True)
                write(loop.index, [builder.fadd(old, builder.fmul(entry, z)) for old, z in pairs])
        with forward:
            sums = [cgutils.alloca_once_value(builder, kind(None)) for _ in columns]
            with cgutils.for_range(builder, n_terms) as loop:
                for total, vector in zip(sums, read(b, loop.index), strict=True):
                    _add(builder, total, _get(builder, sample, loop.index), vector)
            write(i, [builder.load(total) for total in sums])
    return 1


def across_samples(builder, element, arrays, tile, width):
    """Set eight rows of z = A x. Four features at a time are transposed in registers."""
    (table, rows, x, z), (i, _, n_terms) = arrays, tile
    zero = ir.VectorType(element, 8)(None)
    samples = [_at(builder, table, _get(builder, rows, i, r)) for r in range(8)]
    sums = [cgutils.alloca_once_value(builder, zero) for _ in range(width)]

    def add_feature(k, j, vector):
        weights = _at(builder, x, builder.mul(k, _int(width)), j * width)
        for w, total in enumerate(sums):
            _add(builder, total, _get(builder, weights, w), vector)

    n_grouped = builder.and_(n_terms, _int(-4))
    with cgutils.for_range_slice(builder, _int(0), n_grouped, _int(4)) as (k, _):
        for r in range(4):
            _prefetch(builder, table, _get(builder, rows, i, 8 + r, builder.and_(k, _int(4))), k)
        parts = [_load(builder, _at(builder, p, k), ir.VectorType(element, 4)) for p in samples]
        v = [_pick(builder, parts[r], parts[r + 4], range(8)) for r in range(4)]
        for j in range(4):
            pairs = [e + j % 2 for e in (0, 8, 2, 10, 4, 12, 6, 14)]
            low, high = _pick(builder, v[0], v[1], pairs), _pick(builder, v[2], v[3], pairs)
            order = [e + (j & 2) for e in (0, 1, 8, 9, 4, 5, 12, 13)]
            add_feature(k, j, _pick(builder, low, high, order))
    with cgutils.for_range(builder, n_terms, start=n_grouped) as loop:
        vector = zero
        for r, sample in enumerate(samples):
            vector = builder.insert_element(vector, _get(builder, sample, loop.index), _int32(r))
        add_feature(loop.index, 0, vector)
    result = _at(builder, z, builder.mul(i, _int(width)))
    _store(builder, [result], [_interleave(builder, sums)], _int(8 * width))
    return 8


def across_features(builder, element, arrays, tile, width):
    """Add some rows of Aᵀ z to `out`, with separate registers for each column."""
    (table, rows, z, out), (i, end, n_terms) = arrays, tile
    kind = _registers(element, 4 if width == 1 else 2)
    result = _at(builder, out, builder.mul(i, _int(width)))
    size, count = kind.count * width, builder.mul(builder.sub(end, i), _int(width))
    old = _load(builder, result, ir.VectorType(element, size), count)
    columns = [_pick(builder, old, old, range(w, size, width)) for w in range(width)]
    sums = [cgutils.alloca_once_value(builder, column) for column in columns]
    with cgutils.for_range(builder, n_terms) as loop:
        vector = _load(builder, _at(builder, table, i, _get(builder, rows, loop.index)), kind)
        for w, total in enumerate(sums):
            _add(builder, total, _get(builder, z, builder.mul(loop.index, _int(width)), w), vector)
    _store(builder, [result], [_interleave(builder, sums)], count)
    return kind.count
