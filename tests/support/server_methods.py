"""The built-in methods that a server can run, by name."""

from asgrad import methods
from asgrad._base.catalog import catalogue
from asgrad.methods.hogwild import MemoryMethod

SERVER_METHODS = {
    name: cls for name, cls in catalogue(methods).items() if not issubclass(cls, MemoryMethod)
}
