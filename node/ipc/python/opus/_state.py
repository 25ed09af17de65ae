"""An application's replicated store, for asyncio, and the values that both interfaces use."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Callable, Literal, Union

from ._types import Refused

Change = Union[
    tuple[Literal["set"], str, Union[bytes, str]],
    tuple[Literal["delete", "delete_prefix"], str],
    tuple[Literal["add"], str, int],
]
"""One operation of a commit: `("set", key, value)`, `("delete", key)` or `("add", key, amount)`."""

CALL_KEYS_MAX = 128


@dataclass(frozen=True)
class Entry:
    """A stored value."""

    value: bytes
    rev: int
    """The revision of its last change, for a condition."""


@dataclass(frozen=True)
class Committed:
    """The result of a commit."""

    rev: int
    """The revision of the changed keys."""
    sums: list[int]
    """The result of each `add`."""


class Store:
    """One bucket of an application's store.

    No call is ever repeated. A commit that raises `Interrupted`, or `Refused` with the code
    `deadline`, may still take effect, at most once.
    """

    def __init__(
        self,
        call: Callable[[str, dict[str, Any]], Awaitable[Any]],
        app: str,
        bucket: str | None,
        permit: bytes | str | None,
    ) -> None:
        self._call = call
        self._params = {"app": app, "bucket": bucket, "permit": _permit(permit)}

    async def get(self, key: str, *, local: bool = False) -> Entry | None:
        """Returns a value, or `None` if the key is absent. `local` accepts this host's old copy."""
        return (await self.get_many([key], local=local))[0]

    async def get_many(self, keys: Iterable[str], *, local: bool = False) -> list[Entry | None]:
        """Reads up to 128 keys at one revision."""
        if isinstance(keys, str):
            raise TypeError("get_many takes several keys; use get for one")

        params = {"keys": _limited(list(keys), "keys"), "local": local}
        found = await self._request("state.get", params)
        return [entry and Entry(entry["value"], entry["rev"]) for entry in found["values"]]

    async def commit(
        self, changes: Iterable[Change], *, if_rev: Mapping[str, int] | None = None
    ) -> Committed:
        """Applies up to 128 changes, or none.

        Each key of `if_rev` must have that revision, where 0 means absent. Otherwise this raises
        `Refused` with the code `exists`.
        """
        params = {
            "if": _limited(_conditions({} if if_rev is None else if_rev), "conditions"),
            "ops": _limited([_op(change) for change in changes], "operations"),
        }
        result = await self._request("state.commit", params)
        return Committed(result["rev"], result["sums"])

    async def set(self, key: str, value: bytes | str, *, if_rev: int | None = None) -> int:
        """Stores bytes, or text as UTF-8. Returns the key's new revision."""
        return (await self._change(("set", key, value), if_rev)).rev

    async def delete(self, key: str, *, if_rev: int | None = None) -> None:
        """Removes a key, if it exists."""
        await self._change(("delete", key), if_rev)

    async def delete_prefix(self, prefix: str) -> None:
        """Removes all keys that begin with `prefix`, at once."""
        await self.commit([("delete_prefix", prefix)])

    async def add(self, key: str, amount: int = 1, *, if_rev: int | None = None) -> int:
        """Adds to a counter of decimal text, and returns the sum. An absent key counts as 0."""
        return (await self._change(("add", key, amount), if_rev)).sums[0]

    async def show(self) -> dict[str, Any]:
        """Returns the whole store's `generation`, `rev`, `keys`, `bytes` and `hosts`."""
        return dict(await self._request("state.show", {"bucket": None}))

    async def entries(
        self, prefix: str = "", *, after: str | None = None, local: bool = False
    ) -> AsyncIterator[tuple[str, Entry]]:
        """Like `list`, with the values. Holds one page, and fails after a pause of 60 s."""
        async for page in self._pages(prefix, after, local=local, values=True):
            for item in _entries(page):
                yield item

    async def _pages(
        self, prefix: str, after: str | None, *, local: bool, values: bool
    ) -> AsyncIterator[dict[str, Any]]:
        params = {"prefix": prefix, "after": after, "local": local, "values": values}
        cursor: bytes | None = b""
        while cursor is not None:
            page = await self._request("state.list", {**params, "cursor": cursor})
            yield page
            cursor = page.get("next")

    async def _change(self, change: Change, if_rev: int | None) -> Committed:
        return await self.commit([change], if_rev=None if if_rev is None else {change[1]: if_rev})

    async def _request(self, method: str, params: dict[str, Any]) -> Any:
        return await self._call(method, {**self._params, **params})

    # Last, because it hides the type `list` from the annotations below it.
    async def list(
        self, prefix: str = "", *, after: str | None = None, local: bool = False
    ) -> list[str]:
        """Returns the keys that begin with `prefix`, in order, and at one revision."""
        pages = self._pages(prefix, after, local=local, values=False)
        return [key async for page in pages for key in page["keys"]]


def _entries(page: Mapping[str, Any]) -> Iterable[tuple[str, Entry]]:
    for index, entry in enumerate(page.get("values", [])):
        yield page["keys"][index], Entry(entry["value"], entry["rev"])


def _conditions(if_rev: Mapping[str, int]) -> list[tuple[str, int]]:
    if not isinstance(if_rev, Mapping) or not all(
        isinstance(key, str) and isinstance(rev, int) and 0 <= rev < 1 << 64
        for key, rev in if_rev.items()
    ):
        raise TypeError("if_rev is a revision, and in commit a mapping of keys to revisions")
    return [(key, int(rev)) for key, rev in if_rev.items()]


def _op(change: Change) -> dict[str, Any]:
    if change[0] == "set" and len(change) == 3:
        value = change[2]
        # `bytes(5)` would be five zeros, whereas `memoryview` refuses a number.
        data = value.encode() if isinstance(value, str) else bytes(memoryview(value))
        return {"op": "set", "key": change[1], "value": data}
    if change[0] in ("delete", "delete_prefix") and len(change) == 2:
        return {"op": change[0], "key": change[1]}
    if change[0] == "add" and len(change) == 3:
        # Beyond 64 bits, CBOR needs a tag, at which the node would close the connection.
        if not -(1 << 63) <= change[2] < 1 << 63:
            raise Refused("bad_request", "add takes a signed integer of 64 bits")
        return {"op": "add", "key": change[1], "value": change[2]}
    raise ValueError('a change is ("set", key, value), ("delete", key) or ("add", key, amount)')


def _limited(items: list[Any], what: str) -> list[Any]:
    """The node checks this too, but it closes the connection at a very long list."""
    if len(items) > CALL_KEYS_MAX:
        msg = f"the call has {len(items)} {what}; the limit is {CALL_KEYS_MAX}"
        raise Refused("too_large", msg, "split it into several calls")
    return items


def _permit(permit: bytes | str | None) -> bytes | None:
    if not isinstance(permit, str):
        return permit
    try:
        return bytes.fromhex(permit)
    except ValueError:  # The node finds the permit in pasted text.
        return permit.encode()
