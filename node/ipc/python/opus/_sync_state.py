"""An application's replicated store, for the blocking client."""

from __future__ import annotations

from collections.abc import Awaitable, Iterable, Iterator, Mapping
from typing import Any, Callable, Protocol, TypeVar

from . import _state
from ._state import Change, Committed, Entry

T = TypeVar("T")


class _Run(Protocol):
    """Waits for a coroutine on the client's thread."""

    def __call__(self, start: Callable[[], Awaitable[T]]) -> T: ...


class Store:
    """One bucket of an application's store.

    No call is ever repeated. A commit that raises `Interrupted`, or `Refused` with the code
    `deadline`, may still take effect, at most once.
    """

    def __init__(self, inner: _state.Store, run: _Run) -> None:
        self._inner, self._run = inner, run

    def get(self, key: str, *, local: bool = False) -> Entry | None:
        """Returns a value, or `None` if the key is absent. `local` accepts this host's old copy."""
        return self._run(lambda: self._inner.get(key, local=local))

    def get_many(self, keys: Iterable[str], *, local: bool = False) -> list[Entry | None]:
        """Reads up to 128 keys at one revision."""
        # A generator that uses the node would block the client's thread, so it runs here.
        keys = keys if isinstance(keys, str) else tuple(keys)
        return self._run(lambda: self._inner.get_many(keys, local=local))

    def commit(
        self, changes: Iterable[Change], *, if_rev: Mapping[str, int] | None = None
    ) -> Committed:
        """Applies up to 128 changes, or none.

        Each key of `if_rev` must have that revision, where 0 means absent. Otherwise this raises
        `Refused` with the code `exists`.
        """
        changes = tuple(changes)
        return self._run(lambda: self._inner.commit(changes, if_rev=if_rev))

    def set(self, key: str, value: bytes | str, *, if_rev: int | None = None) -> int:
        """Stores bytes, or text as UTF-8. Returns the key's new revision."""
        return self._run(lambda: self._inner.set(key, value, if_rev=if_rev))

    def delete(self, key: str, *, if_rev: int | None = None) -> None:
        """Removes a key, if it exists."""
        self._run(lambda: self._inner.delete(key, if_rev=if_rev))

    def delete_prefix(self, prefix: str) -> None:
        """Removes all keys that begin with `prefix`, at once."""
        self._run(lambda: self._inner.delete_prefix(prefix))

    def add(self, key: str, amount: int = 1, *, if_rev: int | None = None) -> int:
        """Adds to a counter of decimal text, and returns the sum. An absent key counts as 0."""
        return self._run(lambda: self._inner.add(key, amount, if_rev=if_rev))

    def show(self) -> dict[str, Any]:
        """Returns the whole store's `generation`, `rev`, `keys`, `bytes` and `hosts`."""
        return self._run(self._inner.show)

    def entries(
        self, prefix: str = "", *, after: str | None = None, local: bool = False
    ) -> Iterator[tuple[str, Entry]]:
        """Like `list`, with the values. Holds one page, and fails after a pause of 60 s."""
        pages = self._inner._pages(prefix, after, local=local, values=True)
        while True:
            page = self._run(pages.__anext__)
            yield from _state._entries(page)
            if page.get("next") is None:
                return

    # Last, because it hides the type `list` from the annotations below it.
    def list(self, prefix: str = "", *, after: str | None = None, local: bool = False) -> list[str]:
        """Returns the keys that begin with `prefix`, in order, and at one revision."""
        return self._run(lambda: self._inner.list(prefix, after=after, local=local))
