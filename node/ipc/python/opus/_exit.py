"""Lets senders empty their outboxes when the program ends without closing them."""

from __future__ import annotations

import asyncio
import atexit
import logging
import os
import sys
import threading
from typing import Callable

Drain = Callable[[], None]

_drains: dict[Drain, asyncio.AbstractEventLoop] = {}


def can_drain() -> bool:
    """Whether this process runs its exit handlers. A pool kills its workers instead."""
    multiprocessing = sys.modules.get("multiprocessing")
    return not (multiprocessing and multiprocessing.parent_process())


def register(drain: Drain) -> None:
    """Calls `drain` at exit: in the current event loop, or without it if that has stopped."""
    _drains[drain] = asyncio.get_running_loop()


def unregister(drain: Drain) -> bool:
    """Returns whether `drain` was registered."""
    return _drains.pop(drain, None) is not None


def fail(cause: str) -> None:
    """Reports an error that no call is left to raise, and makes the exit code 1."""
    import ctypes

    logging.getLogger("opus").error("%s", cause)
    # Python's exit handlers cannot set the code, and `os._exit` would skip the program's own
    # clean-up. Those of C run after that.
    libc = ctypes.CDLL(None)
    libc["__cxa_atexit"](libc["_exit"], ctypes.c_void_p(1), None)


def _drain_in(loop: asyncio.AbstractEventLoop, drain: Drain) -> None:
    done = threading.Event()
    loop.call_soon_threadsafe(drain)
    loop.call_soon_threadsafe(done.set)
    while loop.is_running() and not done.wait(0.1):
        pass


@atexit.register
def _drain_all() -> None:
    for drain, loop in list(_drains.items()):
        if loop.is_running():
            _drain_in(loop, drain)
        drain()


os.register_at_fork(after_in_child=_drains.clear)
