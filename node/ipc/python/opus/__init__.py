"""Client for a local Opus node. `opus.aio` has the same interface for asyncio.

    with opus.connect() as node:
        for frame in node.subscribe("ticker"):
            print(frame.data)
"""

from . import aio
from ._state import Change, Committed, Entry
from ._sync import Node, Peer, Publisher, Replica, Stream, Subscriber, connect
from ._sync_state import Store
from ._types import Closed, Error, Frame, Interrupted, Member, NodeGone, Refused

__all__ = [
    "Closed", "Error", "Frame", "Interrupted", "Member", "Node", "NodeGone", "Peer", "Publisher",
    "Refused", "Replica", "Stream", "Subscriber", "aio", "connect",
    "Change", "Committed", "Entry", "Store",
]
