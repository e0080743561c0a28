"""An independent event simulation of threads, with an explicit lock and compare-and-swap."""

import heapq
from collections import deque
from itertools import count


class SharedModel:
    """Each thread is a generator that yields the seconds to sleep, or None to wait for the lock."""

    def __init__(self, scheme, x0, *, read, write, max_retries):
        self.scheme = scheme
        self.read = read
        self.write = write
        self.max_retries = max_retries
        self.published = (0, x0)
        self.lock = deque()  # its holder, then the waiting threads
        self.events = []
        self.now = 0.0
        self.log = []  # thread, draw, version read, failed swaps, end of computation, end of write

    def run(self, n_threads, n_jobs, duration, update):
        """`update(view, thread, draw, state)` returns a step and the thread's next state."""
        threads = [self.thread(i, duration, update) for i in range(n_threads)]
        self.events = [(0.0, i) for i in range(n_threads)]
        while len(self.log) < n_jobs:
            self.now, i = heapq.heappop(self.events)
            if (seconds := next(threads[i])) is not None:
                heapq.heappush(self.events, (self.now + seconds, i))
        return self.published[1]

    def access(self, i, seconds, locks):
        if locks:
            self.lock.append(i)
            if self.lock[0] != i:
                yield None
        yield seconds
        if locks:
            self.lock.popleft()
            if self.lock:
                heapq.heappush(self.events, (self.now, self.lock[0]))

    def thread(self, i, duration, update):
        state = None
        for draw in count():
            version, view = self.published
            yield duration(i, draw)
            computed = self.now
            step, next_state = update(view, i, draw, state)
            failures = 0
            while failures <= self.max_retries:
                expected = self.published
                yield from self.access(i, self.write, self.scheme in ("assm", "locked"))
                if self.scheme != "leashed" or self.published is expected:
                    self.published = (self.published[0] + 1, self.published[1] - step)
                    state = next_state
                    break
                failures += 1
            self.log.append((i, draw, version, failures, computed, self.now))
            if self.scheme != "leashed":
                yield from self.access(i, self.read, self.scheme == "locked")
