"""A thread-based fake of the parts of Ray that asgrad uses, as strict as the real one."""

from __future__ import annotations

import copy
import queue
import threading
import time
from concurrent.futures import Future
from types import SimpleNamespace
from typing import Any

import numpy as np
from numba import cloudpickle

from asgrad.training.copies.pickling import ByValue


class Death(BaseException):
    """Raised inside an actor to kill it, as SIGKILL would."""


class RayTaskError(Exception):
    """Wraps an exception raised by a task."""

    def __init__(self, cause: BaseException):
        super().__init__(f"a long traceback\n{cause}")
        self.cause = cause


class RayActorError(Exception):
    """The actor is dead."""


class ActorUnavailableError(RayActorError):
    """The actor cannot be reached."""


class Ref:
    """An object reference, possibly still pending."""

    def __init__(self) -> None:
        self.content: Future = Future()
        self.computes = False

    def __deepcopy__(self, memo: dict) -> Ref:
        return self  # inside a value, it still refers to the same object

    def future(self) -> Future:
        """Return a new future for the value on each call, as Ray does."""
        outer: Future = Future()

        def forward(inner: Future) -> None:
            if inner.exception():
                outer.set_exception(inner.exception())
            else:
                outer.set_result(inner.result())

        self.content.add_done_callback(forward)
        return outer

    def parts(self, n: int) -> list[Ref]:
        """Return one reference per element of a tuple result."""
        refs = [Ref() for _ in range(n)]

        def forward(inner: Future) -> None:
            for i, ref in enumerate(refs):
                if inner.exception():
                    ref.content.set_exception(inner.exception())
                else:
                    ref.content.set_result(stored(inner.result()[i]))

        self.content.add_done_callback(forward)
        return refs


def stored(value: Any) -> Any:
    """Return a copy, as the object store does. Arrays become read-only."""
    if isinstance(value, ByValue):  # the actors share this process, and with it the user's code
        value = value.value
    if isinstance(value, np.ndarray):
        value = value.copy()
        value.flags.writeable = False
        return value
    return copy.deepcopy(value)


class Handle:
    """An actor: a thread that executes calls in order."""

    def __init__(self, fake: FakeRay, cls: type, arguments: tuple):
        self._fake, self._cls, self._arguments = fake, cls, arguments
        self.calls: queue.SimpleQueue = queue.SimpleQueue()
        self.open: set[Ref] = set()
        self.dead = False
        self.lock = threading.Lock()
        threading.Thread(target=self._work, daemon=True, name="fake-actor").start()

    def __getattr__(self, name: str) -> Any:
        def method(num_returns: int = 1, **options: Any) -> SimpleNamespace:
            def remote(*arguments: Any) -> Any:
                ref = self._call(name, arguments)
                return ref if num_returns == 1 else ref.parts(num_returns)

            return SimpleNamespace(remote=remote, options=method)

        return method()

    def __deepcopy__(self, memo: dict) -> Handle:
        return self  # handles can be passed to other actors

    def _call(self, name: str, arguments: tuple) -> Ref:
        ref = Ref()
        with self.lock:
            assert name != "compute" or not any(other.computes for other in self.open), "two jobs"
            ref.computes = name == "compute"
            if self.dead:
                ref.content.set_exception(self._error("the actor is dead"))
                return ref
            self.open.add(ref)
        self.calls.put((ref, name, self._fake.resolved(arguments)))
        return ref

    def _work(self) -> None:
        while not self._fake.admit(self):
            time.sleep(0.005)
            if self.dead:
                return
        instance = self._cls(*self._fake.resolved(self._arguments))
        while not self.dead:
            call = self.calls.get()
            if call is None:
                return
            ref, name, arguments = call
            try:
                self.end(ref, stored(getattr(instance, name)(*arguments)))
            except Death:
                self.die()
            except Exception as error:
                self.end(ref, None, RayTaskError(error))

    def end(self, ref: Ref, value: Any, error: Exception | None = None) -> None:
        """Complete a call, unless the actor has died."""
        with self.lock:
            if ref not in self.open:
                return
            self.open.remove(ref)
        if error:
            ref.content.set_exception(error)
        else:
            ref.content.set_result(value)

    def die(self, error: type[Exception] = RayActorError) -> None:
        """Kill the actor and fail its pending calls."""
        self._error, self.dead = error, True
        self.calls.put(None)
        for ref in list(self.open):
            self.end(ref, None, error("the actor died"))


class FakeRay(SimpleNamespace):
    """Replaces the `ray` module. `capacity` limits the number of running actors."""

    def __init__(self) -> None:
        super().__init__()
        self.exceptions = SimpleNamespace(
            RayTaskError=RayTaskError,
            RayActorError=RayActorError,
            ActorUnavailableError=ActorUnavailableError,
        )
        self._private = SimpleNamespace(
            node=SimpleNamespace(Node=SimpleNamespace(start_api_server=lambda **options: None)),
            ray_constants=SimpleNamespace(ENABLE_RAY_CLUSTER=True),
        )
        self.cloudpickle = cloudpickle
        self.actors: list[Handle] = []
        self.n_puts = 0
        self.capacity = 10**9
        self._running = False
        self._started: list[Handle] = []
        self._lock = threading.Lock()

    def init(self, **options: Any) -> None:
        self._running, self.init_options = True, options

    def shutdown(self) -> None:
        self._running = False

    def is_initialized(self) -> bool:
        return self._running

    def admit(self, actor: Handle) -> bool:
        """Admit an actor if there is capacity for it."""
        with self._lock:
            running = [other for other in self._started if not other.dead]
            if len(running) >= self.capacity:
                return False
            self._started.append(actor)
            return True

    def cluster_resources(self) -> dict[str, float]:
        return {"CPU": float(self.capacity)}

    def put(self, value: Any) -> Ref:
        self.n_puts += 1
        ref = Ref()
        ref.content.set_result(stored(value))
        return ref

    def resolved(self, arguments: tuple) -> list[Any]:
        """Return the arguments with references replaced by their values."""
        return [a.content.result() if isinstance(a, Ref) else stored(a) for a in arguments]

    def remote(self, cls: type) -> Any:

        def make(*arguments: Any) -> Handle:
            self.actors.append(Handle(self, cls, arguments))
            return self.actors[-1]

        actor_class = SimpleNamespace(remote=make)
        actor_class.options = lambda **options: actor_class
        return actor_class

    def kill(self, actor: Handle) -> None:
        actor.die()
