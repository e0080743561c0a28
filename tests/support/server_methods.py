"""The built-in methods that a server can run, by name."""

from asgrad import methods
from asgrad._utils.catalog import catalogue
from asgrad.methods._shared_memory import MemoryMethod

SERVER_METHODS = {
    name: cls for name, cls in catalogue(methods).items() if not issubclass(cls, MemoryMethod)
}
