"""Lets senders empty their outboxes when the program ends without closing them."""

from __future__ import annotations

import asyncio
import atexit
import logging
import os
import sys
from collections.abc import Awaitable
from typing import Callable

Drain = Callable[[], Awaitable[None]]

_drains: dict[Drain, asyncio.AbstractEventLoop] = {}


def can_drain() -> bool:
    """Whether this process runs its exit handlers. A pool kills its workers instead."""
    multiprocessing = sys.modules.get("multiprocessing")
    return not (multiprocessing and multiprocessing.parent_process())


def register(drain: Drain) -> None:
    """Runs `drain` at exit: in the current event loop, or in a new one if that has stopped."""
    _drains[drain] = asyncio.get_running_loop()


def unregister(drain: Drain) -> bool:
    """Returns whether `drain` was registered."""
    return _drains.pop(drain, None) is not None


def fail(cause: str) -> None:
    """Reports an error that no call is left to raise, and makes the exit code 1."""
    logging.getLogger("opus").error("%s", cause)

    import ctypes

    # Python's exit handlers cannot set the code, and `os._exit` would skip the program's own
    # clean-up. Those of C run after that.
    libc = ctypes.CDLL(None)
    libc["__cxa_atexit"](libc["_exit"], ctypes.c_void_p(1), None)


async def _run_all(drains: list[Drain]) -> None:
    """Runs them together, because a sender may wait for a receiver of the same program."""
    await asyncio.gather(*(drain() for drain in drains))


@atexit.register
def _drain_all() -> None:
    by_loop: dict[asyncio.AbstractEventLoop | None, list[Drain]] = {}
    for drain, its_loop in list(_drains.items()):
        by_loop.setdefault(its_loop if its_loop.is_running() else None, []).append(drain)

    try:
        for loop, drains in by_loop.items():
            if loop:
                asyncio.run_coroutine_threadsafe(_run_all(drains), loop).result()
            else:
                asyncio.run(_run_all(drains))
    except KeyboardInterrupt:
        fail("interrupted before the node had all messages")


os.register_at_fork(after_in_child=_drains.clear)
