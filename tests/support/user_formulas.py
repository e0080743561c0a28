"""The helper of `user_classes`, in a file of its own so that an edit leaves theirs untouched."""

from asgrad.kernels import inlined

VALUE = 0.5


@inlined
def factor():
    return VALUE
