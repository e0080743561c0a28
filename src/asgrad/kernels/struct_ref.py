# mypy: allow-untyped-defs
"""Passing named tuples to compiled code by reference.

Numba passes a tuple field by field, with seven or more values per array, so the server state would
add 260 arguments to every helper. Emitting them and optimizing them away takes much of the compile
time, and a call that is not inlined would cost more than its body.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, NamedTuple

from numba import typeof, types
from numba.core import cgutils
from numba.core.typing.templates import AttributeTemplate
from numba.extending import (
    NativeValue,
    infer_getattr,
    lower_getattr_generic,
    models,
    register_model,
    unbox,
)

from asgrad.kernels.decorators import KernelPointer, KernelPointerType


class StructRef(types.Type):  # type: ignore[misc]
    """Numba type of a parameter that takes a named tuple by reference; fields are read by name.

    Python must call such a kernel through `entry_point`. A field that is itself a named tuple with
    arrays is also a reference.
    """

    def __init__(self, tuple_type: Any):
        self.tuple_type = tuple_type
        super().__init__(name=f"&{tuple_type}")

    @property
    def key(self) -> Any:
        """The value that identifies this type in comparisons."""
        return self.tuple_type

    @property
    def mangling_args(self) -> tuple[str, tuple]:
        """A short form for symbol names; `KernelCompiler` already makes those unique."""
        return self.tuple_type.instance_class.__name__, ()

    def field(self, name: str) -> Any:
        """Return the Numba type of the field `name`; a nested tuple of arrays is a reference."""
        kind = self.tuple_type[self.tuple_type.fields.index(name)]
        is_tuple = isinstance(kind, types.BaseNamedTuple)
        has_arrays = is_tuple and any(isinstance(member, types.Array) for member in kind)
        return StructRef(kind) if has_arrays else kind


def struct_ref_type(example: tuple) -> StructRef:
    """Return the reference type for named tuples with the same field types as `example`."""
    return StructRef(typeof(example))


def pointer_tuple_type(signatures: NamedTuple) -> StructRef:
    """Return the reference type of a named tuple of pointers to kernels with these signatures."""
    pointers = [KernelPointerType(signature) for signature in signatures]
    return StructRef(types.NamedTuple(pointers, type(signatures)))


def kernel_pointers(kernels: Iterable[Any], signatures: Iterable[Any]) -> list[int]:
    """Return a `KernelPointer` to each kernel for its signature, or 0 for a kernel that is None."""
    pairs = zip(kernels, signatures, strict=True)
    return [KernelPointer(kernel, signature) if kernel else 0 for kernel, signature in pairs]


register_model(StructRef)(models.OpaqueModel)


@infer_getattr
class _FieldTyping(AttributeTemplate):  # type: ignore[misc]
    """Type inference for the fields of a `StructRef`."""

    key = StructRef

    def generic_resolve(self, kind: StructRef, name: str) -> Any:
        """Return the type of a field, or None if it does not exist."""
        return kind.field(name) if name in kind.tuple_type.fields else None


class LayoutCache:
    """Cache of the native memory layout of a named tuple that is passed to kernels repeatedly.

    Building the layout takes a microsecond per ten arrays, and several times longer after a
    gradient computation has evicted the CPU caches.
    """

    def __init__(self) -> None:
        self._pair: list[Any] = [None, None]

    def __call__(self, fields: tuple) -> list[Any]:
        """Return the argument to pass to a kernel in place of the named tuple `fields`.

        It is the list [fields, layout]. The first call of a kernel fills in the layout, and later
        calls reuse it.
        """
        if self._pair[0] is not fields:
            self._pair = [fields, None]
        return self._pair


@unbox(StructRef)
def _unbox_struct(kind, argument, c):
    """Convert a named tuple to a pointer to its native layout, for a `StructRef` parameter.

    The layout is a bytes object that lives as long as the call or the `LayoutCache`. The stack
    cannot be used: the fields are declared invariant, so LLVM must not see the writes.
    """
    builder, api, first, second = c.builder, c.pyapi, cgutils.intp_t(0), cgutils.intp_t(1)
    is_pair = builder.icmp_unsigned("==", api.get_type(argument), api.get_c_object("PyList_Type"))
    source = cgutils.alloca_once_value(builder, argument)
    layout = cgutils.alloca_once_value(builder, api.borrow_none())
    with builder.if_then(is_pair):
        builder.store(api.list_getitem(argument, first), source)
        builder.store(api.list_getitem(argument, second), layout)
    is_new = builder.icmp_unsigned("==", builder.load(layout), api.borrow_none())
    with builder.if_else(is_new) as (then, otherwise):
        with then:
            created = _build_layout(kind, builder.load(source), c)
            builder.store(created, layout)
            with builder.if_then(builder.and_(is_pair, cgutils.is_not_null(builder, created))):
                api.incref(created)
                api.list_setitem(argument, second, created)
        with otherwise:
            api.incref(builder.load(layout))
    buffer, address = builder.load(layout), cgutils.alloca_once(builder, cgutils.voidptr_t)
    failed = cgutils.is_null(builder, buffer)
    with builder.if_then(builder.not_(failed)):
        builder.store(api.bytes_as_string(buffer), address)
    return NativeValue(builder.load(address), failed, cleanup=lambda: api.decref(buffer))


def _build_layout(kind, argument, c):
    """Emit code that copies a tuple's native fields to a bytes object; NULL on a type error."""
    unboxed = c.unbox(kind.tuple_type, argument)
    result = cgutils.alloca_once(c.builder, c.pyapi.pyobj)
    pointer = c.builder.bitcast(
        cgutils.alloca_once_value(c.builder, unboxed.value), cgutils.voidptr_t
    )
    size = cgutils.intp_t(c.context.get_abi_sizeof(unboxed.value.type))
    with c.builder.if_then(c.builder.not_(unboxed.is_error)):
        c.builder.store(c.pyapi.bytes_from_string_and_size(pointer, size), result)
    return c.builder.load(result)


@lower_getattr_generic(StructRef)
def _read_field(context, builder, kind, address, name):
    """Emit the code that reads the field `name` of a named tuple passed by reference."""
    index, field = kind.tuple_type.fields.index(name), kind.field(name)
    layout = context.get_value_type(kind.tuple_type)
    pointer = cgutils.gep_inbounds(builder, builder.bitcast(address, layout.as_pointer()), 0, index)
    if isinstance(field, StructRef):
        return builder.bitcast(pointer, cgutils.voidptr_t)
    if isinstance(field, types.Array) and field.layout == "C":
        return _load_array(context, builder, field, pointer)
    return _load_invariant(builder, pointer)


def _load_invariant(builder, pointer, *path):
    """Emit an invariant load, which LLVM need not repeat after writes to arrays."""
    value = builder.load(cgutils.gep_inbounds(builder, pointer, 0, *path) if path else pointer)
    value.set_metadata("invariant.load", builder.module.add_metadata([]))
    return value


def _load_array(context, builder, kind, pointer):
    """Load a C-contiguous array from its data pointer and shape; the other fields are derived."""
    model = context.data_model_manager[kind]
    position = model.get_field_position
    shape = [
        _load_invariant(builder, pointer, position("shape"), axis) for axis in range(kind.ndim)
    ]
    itemsize = cgutils.intp_t(context.get_abi_sizeof(context.get_data_type(kind.dtype)))
    strides, size = [itemsize], shape[-1]
    for length in reversed(shape[:-1]):
        strides.insert(0, builder.mul(size, itemsize))
        size = builder.mul(size, length)
    parts = {
        "nitems": size,
        "itemsize": itemsize,
        "data": _load_invariant(builder, pointer, position("data")),
        "shape": cgutils.pack_array(builder, shape),
        "strides": cgutils.pack_array(builder, strides),
    }
    array = model.get_value_type()(None)
    for name, part in parts.items():
        array = builder.insert_value(array, part, position(name))
    return array
