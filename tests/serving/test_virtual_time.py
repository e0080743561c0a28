"""The scheduler that runs a server and its workers in virtual time."""

import threading

import pytest

pytestmark = pytest.mark.slow


def test_other_threads_do_not_take_turns(virtual):
    """Such a thread, left by an earlier test for example, would end without passing its turn on."""
    scheduler = virtual._Scheduler()
    start = scheduler.now

    def sleep_after_another_thread():
        other = threading.Thread(target=scheduler.sleep, args=(0.01,))
        other.start()
        other.join()
        scheduler.sleep(2)

    scheduler.run([sleep_after_another_thread])
    assert scheduler.now == start + 2
