"""Named tuples that compiled code hands on by their address.

Numba passes a tuple number by number, seven or more for each array: a ledger is 260 arguments, to
every helper. To write all these down, and to optimise them away again, is much of what compiling
takes; and where a call remains it takes longer than what is called.
"""

from __future__ import annotations

from typing import Any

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


class StructRef(types.Type):  # type: ignore[misc]
    """The type of a parameter that takes a named tuple of type `whole`, and reads fields by name.

    Python calls such a kernel by its `entry_point`. A field that is a named tuple with arrays is a
    reference in turn.
    """

    def __init__(self, whole: Any):
        self.whole = whole
        super().__init__(name=f"&{whole}")

    @property
    def key(self) -> Any:
        """What tells it from other types."""
        return self.whole

    @property
    def mangling_args(self) -> tuple[str, tuple]:
        """What stands for it in the names of functions, which our compiler tells apart anyway."""
        return self.whole.instance_class.__name__, ()

    def field(self, name: str) -> Any:
        """Return the type of a field."""
        kind = self.whole[self.whole.fields.index(name)]
        is_tuple = isinstance(kind, types.BaseNamedTuple)
        has_arrays = is_tuple and any(isinstance(each, types.Array) for each in kind)
        return StructRef(kind) if has_arrays else kind


def struct_ref_type(example: tuple) -> StructRef:
    """Return the type of a parameter that takes named tuples like this one."""
    return StructRef(typeof(example))


register_model(StructRef)(models.OpaqueModel)


@infer_getattr
class _Fields(AttributeTemplate):  # type: ignore[misc]
    """Tells Numba which fields there are."""

    key = StructRef

    def generic_resolve(self, kind: StructRef, name: str) -> Any:
        """Return the type of a field; None if there is no such."""
        return kind.field(name) if name in kind.whole.fields else None


class LayoutCache:
    """Stands for a tuple that is given to kernels again and again, and is laid out once.

    That takes a microsecond for every ten arrays, and several times as long after a gradient has
    had the caches.
    """

    def __init__(self) -> None:
        self._pair: list[Any] = [None, None]

    def __call__(self, whole: tuple) -> list[Any]:
        """Return what a kernel takes in the place of a tuple: it, and room for its layout."""
        if self._pair[0] is not whole:
            self._pair = [whole, None]
        return self._pair


@unbox(StructRef)
def _address(kind, given, c):
    """Lay a tuple out in a bytes object, which lasts as long as the call, or the `LayoutCache`.

    Not on the stack: LLVM is told that fields never change, so it must not see them being written.
    """
    builder, api, first, second = c.builder, c.pyapi, cgutils.intp_t(0), cgutils.intp_t(1)
    is_pair = builder.icmp_unsigned("==", api.get_type(given), api.get_c_object("PyList_Type"))
    whole = cgutils.alloca_once_value(builder, given)
    kept = cgutils.alloca_once_value(builder, api.borrow_none())
    with builder.if_then(is_pair):
        builder.store(api.list_getitem(given, first), whole)
        builder.store(api.list_getitem(given, second), kept)
    is_new = builder.icmp_unsigned("==", builder.load(kept), api.borrow_none())
    with builder.if_else(is_new) as (then, otherwise):
        with then:
            made = _laid_out(kind, builder.load(whole), c)
            builder.store(made, kept)
            with builder.if_then(builder.and_(is_pair, cgutils.is_not_null(builder, made))):
                api.incref(made)
                api.list_setitem(given, second, made)
        with otherwise:
            api.incref(builder.load(kept))
    found, address = builder.load(kept), cgutils.alloca_once(builder, cgutils.voidptr_t)
    failed = cgutils.is_null(builder, found)
    with builder.if_then(builder.not_(failed)):
        builder.store(api.bytes_as_string(found), address)
    return NativeValue(builder.load(address), failed, cleanup=lambda: api.decref(found))


def _laid_out(kind, given, c):
    """Return a new bytes object with the fields of a tuple; NULL if it is of another type."""
    whole, made = c.unbox(kind.whole, given), cgutils.alloca_once(c.builder, c.pyapi.pyobj)
    place = c.builder.bitcast(cgutils.alloca_once_value(c.builder, whole.value), cgutils.voidptr_t)
    size = cgutils.intp_t(c.context.get_abi_sizeof(whole.value.type))
    with c.builder.if_then(c.builder.not_(whole.is_error)):
        c.builder.store(c.pyapi.bytes_from_string_and_size(place, size), made)
    return c.builder.load(made)


@lower_getattr_generic(StructRef)
def _read(context, builder, kind, address, name):
    """Read a field."""
    number, field = kind.whole.fields.index(name), kind.field(name)
    layout = context.get_value_type(kind.whole)
    place = cgutils.gep_inbounds(builder, builder.bitcast(address, layout.as_pointer()), 0, number)
    if isinstance(field, StructRef):
        return builder.bitcast(place, cgutils.voidptr_t)
    if isinstance(field, types.Array) and field.layout == "C":
        return _array_at(context, builder, field, place)
    return _constant_at(builder, place)


def _constant_at(builder, place, *path):
    """Read what no write to an array can change: it need not be read again after one."""
    found = builder.load(cgutils.gep_inbounds(builder, place, 0, *path) if path else place)
    found.set_metadata("invariant.load", builder.module.add_metadata([]))
    return found


def _array_at(context, builder, kind, place):
    """Read where a C array begins, and its shape; all else of it follows from these."""
    model = context.data_model_manager[kind]
    at = model.get_field_position
    shape = [_constant_at(builder, place, at("shape"), axis) for axis in range(kind.ndim)]
    itemsize = cgutils.intp_t(context.get_abi_sizeof(context.get_data_type(kind.dtype)))
    strides, size = [itemsize], shape[-1]
    for length in reversed(shape[:-1]):
        strides.insert(0, builder.mul(size, itemsize))
        size = builder.mul(size, length)
    parts = {
        "nitems": size,
        "itemsize": itemsize,
        "data": _constant_at(builder, place, at("data")),
        "shape": cgutils.pack_array(builder, shape),
        "strides": cgutils.pack_array(builder, strides),
    }
    array = model.get_value_type()(None)
    for name, part in parts.items():
        array = builder.insert_value(array, part, at(name))
    return array
