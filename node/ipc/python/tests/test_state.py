"""Stores at real nodes, and a mock node that fails each commit."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import socket
import tempfile
import threading
import unittest
from typing import Any, Callable

import cbor2
import opus
from lab import TIMEOUT_S, Lab, eventually


class Case(unittest.TestCase):
    def assert_refused(self, code: str, action: Callable[[], object]) -> None:
        with self.assertRaises(opus.Refused) as caught:
            action()
        self.assertEqual(caught.exception.code, code, caught.exception)


class Stores(Case):
    """The store is at node `a`, and each test has a bucket of its own."""

    lab: Lab
    buckets = itertools.count()

    @classmethod
    def setUpClass(cls) -> None:
        stack = contextlib.ExitStack()
        cls.addClassCleanup(stack.close)
        cls.lab = stack.enter_context(Lab())
        cls.lab.run("--socket a.sock limit --hosting all")
        cls.lab.run("--socket a.sock state create api --key owner.key")
        eventually(lambda: cls.lab.call("b", "app.show", app="api"))

    def setUp(self) -> None:
        self.bucket = f"bucket{next(self.buckets)}"
        self.store = self.connect("a").state("api", bucket=self.bucket)

    def connect(self, name: str) -> opus.Node:
        node = opus.connect(self.lab.socket(name), patience=TIMEOUT_S)
        self.addCleanup(node.close)
        return node

    def test_values_counters_and_buckets(self) -> None:
        rev = self.store.set("text", "é")
        self.store.set("empty", b"")
        self.assertEqual(self.store.get("text"), opus.Entry("é".encode(), rev))
        found = self.store.get_many(["empty", "absent"], local=True)
        self.assertEqual([entry and entry.value for entry in found], [b"", None])
        self.assertIsNone(self.connect("a").state("api").get("text"))

        self.assertEqual([self.store.add("n"), self.store.add("n", -(2**62))], [1, 1 - 2**62])
        self.store.delete("text")
        self.assertEqual(self.store.list(), ["empty", "n"])
        self.assertEqual([host["role"] for host in self.store.show()["hosts"]], ["leader"])

    def test_condition_in_another_form_is_refused(self) -> None:
        rev = self.store.set("lock", "mine")
        for if_rev in (0, [], {"lock": -1}, {"lock": None}):
            with self.assertRaises(TypeError):
                self.store.commit([("set", "lock", "yours")], if_rev=if_rev)
        self.assertEqual(self.store.get("lock"), opus.Entry(b"mine", rev))

    def test_failed_condition_applies_no_change(self) -> None:
        rev = self.store.set("lock", "mine", if_rev=0)
        changes: list[opus.Change] = [("add", "n", 2), ("delete", "lock"), ("add", "n", 3)]

        self.assert_refused("exists", lambda: self.store.set("lock", "yours", if_rev=0))
        self.assert_refused("exists", lambda: self.store.commit(changes, if_rev={"lock": rev + 1}))
        self.assertEqual(self.store.commit(changes, if_rev={"lock": rev}).sums, [2, 5])

    def test_list_joins_pages(self) -> None:
        keys = [f"k{number:04}" for number in range(2_100)]
        for start in range(0, len(keys), 100):
            self.store.commit(("set", key, "") for key in keys[start : start + 100])
        self.store.set("other", "")

        self.assertEqual(self.store.list("k"), keys)
        self.assertEqual(self.store.list("k", after="k1097"), keys[1_098:])

        entries = self.store.entries("k")
        first = next(entries)
        self.store.delete_prefix("k")
        self.assertEqual([key for key, _ in [first, *entries]], keys)
        self.assertEqual([(key, it.value) for key, it in self.store.entries()], [("other", b"")])

    def test_bad_calls_keep_the_connection(self) -> None:
        node = self.connect("a")
        store, stream = node.state("api", bucket=self.bucket), node.call("node.events")

        self.assert_refused("too_large", lambda: store.set("k", bytes((256 << 10) + 1)))
        self.assert_refused("too_large", lambda: store.set("k", bytes(2 << 20)))
        self.assert_refused("too_large", lambda: store.get_many([""] * 70_000))
        self.assert_refused("bad_request", lambda: store.add("k", 1 << 64))
        self.assertRaises(TypeError, lambda: store.set("k", 5))
        self.assertRaises(ValueError, lambda: store.commit([("delete", "k", "other")]))

        self.assertIsNone(store.get("k"))
        # A lost connection would have ended the stream.
        self.assertFalse(stream._inner._end.done())

    def test_other_node_needs_a_permit(self) -> None:
        self.store.set("k", "v")
        other = self.connect("b")
        peer = other.call("node.status")["peer_id"]
        line = f"--socket a.sock app permit api --key owner.key --node {peer} --role read"

        self.assert_refused("denied", lambda: other.state("api").get("k"))
        store = other.state("api", bucket=self.bucket, permit=self.lab.run(line).decode())
        self.assertEqual(store.list(), ["k"])
        self.assert_refused("denied", lambda: store.delete("k"))

    def test_asyncio_counts_each_addition_once(self) -> None:
        async def count() -> list[int]:
            async with opus.aio.connect(self.lab.socket("a")) as node:
                store = node.state("api", bucket=self.bucket)
                return await asyncio.gather(*(store.add("n") for _ in range(100)))

        self.assertEqual(sorted(asyncio.run(count())), list(range(1, 101)))


class MockNode:
    """Records calls. It closes the connection at the first, and refuses the others in turn."""

    def __init__(self, path: str, version: str, codes: list[str]) -> None:
        self.calls: list[Any] = []
        self._version, self._codes = version, iter(codes)
        self.listener = socket.create_server(path, family=socket.AF_UNIX)
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                with self.listener.accept()[0] as client, client.makefile("rb") as reader:
                    while length := int.from_bytes(reader.read(4), "big"):
                        if not (answer := self._answer(cbor2.loads(reader.read(length)))):
                            break
                        item = cbor2.dumps(answer)
                        client.sendall(len(item).to_bytes(4, "big") + item)

    def _answer(self, frame: list[Any]) -> list[Any] | None:
        if frame[0] == 0:
            return [0, {"version": self._version}]
        self.calls.append(frame[2:])
        if len(self.calls) == 1:
            return None
        return [3, frame[1], {"code": next(self._codes), "msg": "mock", "retry_ms": 0}]


class Failures(Case):
    def start(self, version: str, codes: list[str]) -> tuple[MockNode, opus.Store]:
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        mock = MockNode(f"{directory.name}/s", version, codes)
        self.addCleanup(mock.listener.close)
        node = opus.connect(f"{directory.name}/s", patience=TIMEOUT_S)
        self.addCleanup(node.close)
        return mock, node.state("api")

    def test_commit_is_never_repeated(self) -> None:
        mock, store = self.start("10.0.0-rc.1", ["deadline", "unavailable"])

        self.assertRaises(opus.Interrupted, lambda: store.add("n"))
        self.assert_refused("deadline", lambda: store.add("n"))
        self.assert_refused("unavailable", lambda: store.add("n"))

        params = {"app": "api", "if": [], "ops": [{"op": "add", "key": "n", "value": 1}]}
        self.assertEqual(mock.calls, [["state.commit", params]] * 3)

    def test_older_node_is_refused(self) -> None:
        with self.assertRaisesRegex(opus.Refused, "version 0.4.99.*restart the node") as caught:
            self.start("0.4.99", [])
        self.assertEqual(caught.exception.code, "version")

    def test_later_node_is_accepted(self) -> None:
        self.start("0.100.0", [])
