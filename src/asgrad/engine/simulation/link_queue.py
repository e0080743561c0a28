"""Turns on the server's link: one message at a time each way, the first first. Compiled.

When a message will go is not known before: those in front of it may be of jobs that are called off.
"""

from __future__ import annotations

from asgrad.kernels import inlined


# Inlined, though few runs come here: as calls they made those that call jobs off a third slower.
@inlined
def enqueue_message(transit, server, way, slot):
    """Let the message of a job wait behind all others that go the same way."""
    last = server[way]["tail"]
    transit[slot]["way"] = way + 1
    transit[slot]["before"] = last
    transit[slot]["after"] = -1
    if last < 0:
        server[way]["head"] = slot
    else:
        transit[last]["after"] = slot
    server[way]["tail"] = slot


@inlined
def dequeue_message(transit, server, slot):
    """Take the message of a job out of the list in which it waits, if it does."""
    way = transit[slot]["way"] - 1
    if way < 0:
        return
    before, after = transit[slot]["before"], transit[slot]["after"]
    if before < 0:
        server[way]["head"] = after
    else:
        transit[before]["after"] = after
    if after < 0:
        server[way]["tail"] = before
    else:
        transit[after]["before"] = before
    transit[slot]["way"] = 0
