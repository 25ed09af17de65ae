"""The installed package against real nodes."""

import asyncio
import contextlib
import os
import random
import signal
import socket
import subprocess
import sys
import time
import unittest
from concurrent.futures import ThreadPoolExecutor, wait
from unittest import mock

import opus
from lab import COMPLETE, TIMED, TIMEOUT_S, Lab, echo_server, eventually


def setUpModule():
    global lab
    stack = contextlib.ExitStack()
    lab = stack.enter_context(Lab())
    unittest.addModuleCleanup(stack.close)


def take(receiver, count):
    return [receiver.recv(TIMEOUT_S) for _ in range(count)]


def data(receiver, count):
    return [frame.data for frame in take(receiver, count)]


class Case(unittest.TestCase):
    def setUp(self):
        signal.signal(signal.SIGALRM, lambda *_: self.fail("timed out"))
        signal.alarm(2 * TIMEOUT_S)
        self.pool = ThreadPoolExecutor(8)
        self.addCleanup(self.pool.shutdown)
        lab.start("b")
        self.a, self.b = self.connect("a"), self.connect("b")

    def connect(self, name, **options):
        node = opus.connect(lab.socket(name), **{"patience": TIMEOUT_S, **options})
        self.addCleanup(node.__exit__, "without waiting")
        return node

    def refusal(self, action, *args, **options):
        with self.assertRaises(opus.Refused) as caught:
            action(*args, **options)
        return caught.exception

    def feed(self, source, sink, tables=COMPLETE, **options):
        app = lab.deploy("multicast", tables)
        subscriber, publisher = sink.subscribe(app, **options), source.publish(app)
        publisher.sinks(at_least=1)
        return publisher, subscriber

    def service(self, node, prefix="", **options):
        app, server = lab.deploy("service"), echo_server()
        self.addCleanup(server.close)
        port = server.getsockname()[1]
        return node.serve(app, f"{prefix}{port}", **options), port


class Basics(Case):
    def test_finds_the_node_by_environment(self):
        with mock.patch.dict(os.environ, OPUS_SOCKET=f"unix:{lab.socket('a')}"):
            with opus.connect() as node:
                self.assertEqual(node.call("node.status")["pid"], self.a.call("node.status")["pid"])
        with self.assertRaisesRegex(opus.NodeGone, "no node at .*none.sock.*opus-node run"):
            opus.connect(lab.socket("none"))

    def test_refusals_have_code_message_and_help(self):
        refused = self.refusal(self.a.subscribe, "nothing")
        self.assertEqual((refused.code, refused.help), ("not_found", "opus-node app list"))
        self.assertIn("nothing", refused.msg)
        self.assertEqual(self.refusal(self.a.call, "no.such").code, "unsupported")
        refused = self.refusal(self.a.call, "app.deploy", signed=bytes(2 << 20))
        self.assertEqual(refused.code, "too_large")

    def test_call_reaches_streams(self):
        att = self.a.call("app.attach", app=lab.deploy("multicast"), as_="source")["att"]
        with self.a.call("membership.watch", att=att, credit=1) as items:
            self.assertTrue(any("synced" in item for item in items))

    def test_closing_the_node_ends_a_loop_in_another_thread(self):
        subscriber = self.a.subscribe(lab.deploy("multicast"))
        with self.assertRaises(TimeoutError):
            subscriber.recv(0.01)
        loop = self.pool.submit(list, subscriber)
        self.a.close()
        self.assertEqual(loop.result(TIMEOUT_S), [])
        self.assertRaises(opus.Closed, self.a.call, "node.status")


class Feeds(Case):
    def test_threads_share_a_publisher_and_keep_their_order(self):
        publisher, subscriber = self.feed(self.a, self.b, follow=False)
        frames = self.pool.submit(list, subscriber)
        with publisher:
            send = lambda thread: [publisher.send(f"{thread} {n}") for n in range(200)]
            list(self.pool.map(send, range(4)))
        frames = frames.result(TIMEOUT_S)
        for thread in range(4):
            own = [int(it.data[2:]) for it in frames if int(it.data[:1]) == thread]
            self.assertEqual(own, list(range(200)))
        self.assertEqual({(it.source, it.gap) for it in frames}, {(publisher.id, False)})

    def test_loop_follows_the_next_source(self):
        publisher, subscriber = self.feed(self.a, self.b)
        with publisher:
            publisher.send(b"")
        with self.a.publish(publisher.app) as second:
            second.sinks(at_least=1)
            second.send(b"two")
            self.assertEqual(data(subscriber, 2), [b"", b"two"])

    def test_exit_of_the_program_flushes(self):
        app = lab.deploy("multicast", COMPLETE)
        frames = self.pool.submit(list, self.b.subscribe(app, follow=False))
        code = f"import opus; p = opus.connect({lab.socket('a')!r}).publish({app!r})"
        code += "; p.sinks(1); p.send('bye')"
        subprocess.run([sys.executable, "-c", code], check=True, timeout=TIMEOUT_S)
        self.assertEqual([frame.data for frame in frames.result(TIMEOUT_S)], [b"bye"])

    def test_flush_raises_once_for_a_receiver_that_is_left_behind(self):
        tables = f"{COMPLETE}[delivery]\nstall_ms = 600\n"
        publisher, idle = self.feed(self.a, self.b, tables)
        for _ in range(600):
            publisher.send(b"unread")
        self.assertEqual(self.refusal(publisher.flush).code, "slow_consumer")
        publisher.flush()
        self.assertEqual(self.refusal(publisher.close).code, "slow_consumer")
        idle.close()

    def broken_feed(self, node):
        """Returns the name and the subscriber of a feed that has broken off."""
        publisher, subscriber = self.feed(self.a, node, follow=False)
        publisher.send(b"first")
        self.assertEqual(data(subscriber, 1), [b"first"])
        publisher.__exit__(RuntimeError, None, None)
        return publisher.app, subscriber

    def test_second_attempt_is_a_gap_for_a_receiver_of_one_stream(self):
        app, subscriber = self.broken_feed(self.b)
        with self.a.publish(app) as again:
            again.send(b"again")
        self.assertEqual([(frame.data, frame.gap) for frame in subscriber], [(b"again", True)])

    def test_receiver_of_one_stream_ends_without_its_source(self):
        _, subscriber = self.broken_feed(self.connect("b", patience=1))
        self.assertEqual([(frame.data, frame.gap) for frame in subscriber], [(b"", True)])

    def test_long_messages_arrive_whole(self):
        publisher, subscriber = self.feed(self.a, self.b)
        messages = [random.Random(n).randbytes(n) for n in (65536, 65537, 1 << 20, 1)]
        for message in messages:
            publisher.send(message)
        self.assertTrue(data(subscriber, 4) == messages)
        self.assertEqual(self.refusal(publisher.send, bytes((1 << 20) + 1)).code, "too_large")

    def test_late_subscriber_gets_the_last_message(self):
        app = lab.deploy("multicast", COMPLETE)
        with self.a.publish(app) as publisher:
            publisher.send(b"41")
            publisher.send(b"42")
        for node in self.a, self.b:
            self.assertEqual(data(node.subscribe(app, last=1), 1), [b"42"])

    def test_kept_messages_of_several_publishers_have_no_gaps(self):
        app = lab.deploy("multicast", COMPLETE)
        for word in b"a", b"b", b"c":
            with self.a.publish(app) as publisher:
                publisher.send(word)
        subscriber = self.a.subscribe(app, last=3)
        frames = [subscriber.recv(TIMEOUT_S) for _ in range(3)]
        self.assertEqual([it.data for it in frames], [b"a", b"b", b"c"])
        self.assertFalse(any(it.gap for it in frames))

    def test_standby_takes_over(self):
        first, subscriber = self.feed(self.a, self.a)
        self.assertEqual(self.refusal(self.a.publish, first.app).code, "busy")
        standby = self.pool.submit(self.b.publish, first.app, standby=True)
        first.send(b"one")
        first.flush()
        self.assertFalse(standby.done())
        first.close()
        with standby.result(TIMEOUT_S) as second:
            second.sinks(at_least=1)
            second.send(b"two")
            self.assertEqual(data(subscriber, 2), [b"one", b"two"])

    def test_publishing_needs_the_permit(self):
        app = lab.deploy("multicast", '[access]\nsend = "owner"\n')
        self.assertEqual(self.refusal(self.b.publish, app).code, "denied")
        peer = self.b.call("node.status")["peer_id"]
        line = f"--socket a.sock app permit {app} --node {peer} --role send --key owner.key"
        self.b.publish(app, permit=lab.run(line).decode()).close()


class Groups(Case):
    def test_members_have_names_and_get_direct_messages(self):
        app = lab.deploy("multi-sender", TIMED)
        seats = (self.a, "alice"), (self.b, "bob"), (self.b, "carol")
        alice, bob, carol = peers = [node.join(app, name=name) for node, name in seats]
        ids = {name: peer.id for peer, (_, name) in zip(peers, seats)}
        for peer in peers:
            eventually(lambda: {it.name: it.id for it in peer.members()} == ids)
        secret = random.Random(1).randbytes(200_000)
        alice.send(secret, to=bob.id)
        [frame] = take(bob, 1)
        self.assertTrue((frame.data, frame.source, frame.to_me) == (secret, alice.id, True))
        bob.send(b"all")
        for peer in peers:
            self.assertEqual([(it.data, it.to_me) for it in take(peer, 1)], [(b"all", False)])
        self.assertEqual(self.refusal(alice.send, b"?", to=bytes(32)).code, "not_found")


class Services(Case):
    def test_dial_reaches_a_replica(self):
        replica, port = self.service(self.b)
        sent = random.Random(2).randbytes(3 << 20)
        with self.a.dial(replica.app, port) as sock, sock.makefile("rb") as replies:
            self.pool.submit(lambda: (sock.sendall(sent), sock.shutdown(socket.SHUT_WR)))
            self.assertTrue(replies.read() == sent)

    def test_dialling_a_private_service_needs_the_permit(self):
        app = lab.deploy("service", '[access]\nserve = "owner"\nconnect = "owner"\n')

        def permit(node, role):
            line = f"--socket a.sock app permit {app} --role {role} --key owner.key --node "
            return lab.run(line + node.call("node.status")["peer_id"]).decode()

        with socket.create_server(("127.0.0.1", 0)) as server:
            with self.a.serve(app, server.getsockname()[1], permit=permit(self.a, "serve")):
                self.assertEqual(self.refusal(self.b.dial, app).code, "denied")
                self.b.dial(app, permit=permit(self.b, "connect")).close()

    def test_replica_states_its_capacity_and_url(self):
        offer = {"capacity": 10**10, "url": "https://example.org"}
        replica, _ = self.service(self.b, **offer)
        [listed] = eventually(lambda: self.a.call("route.list", app=replica.app)["nodes"])
        self.assertEqual({key: listed[key] for key in offer}, offer)

    def test_dead_replica_resets_the_socket_and_returns(self):
        replica, _ = self.service(self.b, prefix="80:")
        for _ in range(2):
            lab.start("b")
            with eventually(lambda: self.a.dial(replica.app, 80)) as sock:
                sock.sendall(b"?")
                self.assertEqual(sock.recv(1), b"?")
                lab.kill("b")
                self.assertRaises(ConnectionResetError, sock.recv, 1)


class Restarts(Case):
    def restart_during(self, publisher, subscriber):
        """Sends 600 numbered messages. Node `b` dies when 100 have arrived."""
        messages = [b"%03d" % n + bytes(100_000 if n % 10 == 0 else 0) for n in range(600)]
        sending = self.pool.submit(lambda: ([*map(publisher.send, messages)], publisher.flush()))
        frames = take(subscriber, 100)
        lab.kill("b")
        lab.start("b")
        while frames[-1].data != messages[-1]:
            frames += take(subscriber, 1)
        sending.result(TIMEOUT_S)
        return frames

    def test_subscriber_resumes_without_gap_or_duplicate(self):
        publisher, subscriber = self.feed(self.a, self.b, f"{COMPLETE}{self.patient()}")
        frames = self.restart_during(publisher, subscriber)
        self.assertEqual([int(it.data[:3]) for it in frames], list(range(600)))
        self.assertFalse(any(it.gap for it in frames))

    def test_subscriber_resumes_before_its_first_message(self):
        publisher, subscriber = self.feed(self.a, self.b)
        call = opus._connection.Connection.call

        async def slow_call(connection, method, params):
            await asyncio.sleep(0.3 if method == "app.attach" else 0)
            return await call(connection, method, params)

        with mock.patch.object(opus._connection.Connection, "call", slow_call):
            lab.kill("b")
            publisher.send(b"meanwhile")
            lab.start("b")
            self.assertEqual(data(subscriber, 1), [b"meanwhile"])

    def test_publisher_resends_unacknowledged_messages(self):
        frames = self.restart_during(*self.feed(self.b, self.a))
        self.assertEqual([int(frame.data[:3]) for frame in frames], list(range(600)))
        self.assertFalse(any(frame.gap or frame.duplicate for frame in frames))

    def test_attachments_survive_an_orderly_restart(self):
        publisher, subscriber = self.feed(self.b, self.b)
        lab.kill("b", signal.SIGTERM)
        lab.start("b")
        publisher.sinks(at_least=1)
        publisher.send(b"back")
        self.assertEqual(data(subscriber, 1), [b"back"])

    def patient(self):
        return "[delivery]\npatience_ms = 30000\n"

    def test_node_that_stays_away_raises(self):
        node = self.connect("b", patience=0.3)
        publisher, subscriber = self.feed(node, node)
        lab.kill("b")
        self.assertRaisesRegex(opus.NodeGone, "waited 0.3 s", publisher.send, b"lost")
        self.assertRaises(opus.NodeGone, list, subscriber)
        self.assertRaises(opus.NodeGone, node.call, "node.status")
        lab.start("b")
        eventually(lambda: publisher.sinks(at_least=1))
        publisher.send(b"back")
        self.assertEqual(eventually(lambda: data(subscriber, 1)), [b"back"])


class Outbox(Case):
    # Each program gets `path`, `app` and `messages`, and never closes its publisher.
    MAIN = """
async def main():
    out = await (await opus.aio.connect(path)).publish(app)
    await out.sinks(1)
    for message in messages:
        await out.send(message)
"""
    BLOCKING = """
def main(then=lambda: None):
    with opus.connect(path) as node:
        out = node.publish(app)
        out.sinks(1)
        for message in messages:
            out.send(message)
        then()
"""
    MESSAGES = "[b'%*d' % (1 if n % 1500 else 300_000, n) for n in range(5002)]"

    def program(self, code, app):
        start = "import asyncio, multiprocessing, os, signal, sys, threading, time, opus, opus.aio"
        start += f"\npath, app, messages = {lab.socket('b')!r}, {app!r}, {self.MESSAGES}\n"
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
        program = subprocess.Popen([sys.executable, "-c", start + code], text=True, **pipes)
        self.addCleanup(program.__exit__, None, None, None)
        self.addCleanup(program.kill)
        return program

    def delivers_all(self, code):
        app = lab.deploy("multicast", COMPLETE)
        subscriber = self.a.subscribe(app)
        program = self.program(code, app)
        self.assertEqual([int(it) for it in data(subscriber, 5002)], list(range(5002)))
        self.assertEqual((program.communicate()[1], program.returncode), ("", 0))

    def test_end_of_asyncio_run_loses_nothing(self):
        self.delivers_all(self.MAIN + "asyncio.run(main())")

    def test_closed_event_loop_loses_nothing(self):
        # Python reports the tasks that a closed loop leaves behind.
        code = "sys.stderr = open(os.devnull, 'w')\nloop = asyncio.new_event_loop()\n"
        self.delivers_all(self.MAIN + code + "loop.run_until_complete(main())\nloop.close()")

    def test_event_loop_in_a_daemon_thread_loses_nothing(self):
        code = "loop = asyncio.new_event_loop()\n"
        code += "threading.Thread(target=loop.run_forever, daemon=True).start()\n"
        code += "asyncio.run_coroutine_threadsafe(main(), loop).result()"
        self.delivers_all(self.MAIN + code)

    def test_sys_exit_in_a_block_loses_nothing(self):
        self.delivers_all(self.BLOCKING + "main(sys.exit)")

    def test_worker_without_exit_handlers_loses_nothing(self):
        code = "context = multiprocessing.get_context('fork')\n"
        code += "context.Process(target=main, args=[lambda: os._exit(0)]).start()"
        self.delivers_all(self.BLOCKING + code)

    def stranded(self, app, patience, end):
        """Returns a program whose node has died with the second message in the outbox."""
        code = f"""
async def main():
    async with contextlib.AsyncExitStack() as stack:
        out = await (await opus.aio.connect(path, patience={patience})).publish(app)
        await out.sinks(1)
        await out.send(b"first")
        await out.flush()
        print(flush=True), input()
        await out.send(b"second")
        print(flush=True), input()
        {end}
import contextlib
with contextlib.suppress(asyncio.CancelledError):
    asyncio.run(main())
"""
        program = self.program(code, app)
        program.stdout.readline()
        with lab.paused("b"):
            print(file=program.stdin, flush=True)
            program.stdout.readline()
            lab.kill("b")
        print(file=program.stdin, flush=True)
        return program

    ENDS = "pass", "stack.push_async_exit(out); raise asyncio.CancelledError"

    def test_loss_at_exit_sets_the_exit_code(self):
        for end in self.ENDS:
            lab.start("b")
            subscriber = self.a.subscribe(lab.deploy("multicast", COMPLETE))
            program = self.stranded(subscriber.app, 0.1, end)
            self.assertRegex(program.communicate()[1], "the last 1 messages to .* may be lost")
            self.assertEqual(program.returncode, 1)

    def test_exit_waits_for_a_node_that_restarts(self):
        for end in self.ENDS:
            subscriber = self.a.subscribe(lab.deploy("multicast", COMPLETE))
            program = self.stranded(subscriber.app, TIMEOUT_S, end)
            self.assertRaises(subprocess.TimeoutExpired, program.wait, 2.5)
            lab.start("b")
            self.assertEqual((program.communicate()[1], program.returncode), ("", 0))

    def test_program_that_blocks_after_a_few_sends_holds_none_back(self):
        app = lab.deploy("multicast", COMPLETE)
        subscriber = self.a.subscribe(app)
        code = "messages = (word for line in sys.stdin for word in line.split())"
        program = self.program(code + self.MAIN + "asyncio.run(main())", app)
        for line in "one", "two three four", "five six":
            time.sleep(0.1)
            print(line, file=program.stdin, flush=True)
            self.assertEqual(data(subscriber, len(line.split())), line.encode().split())

    def test_signal_handler_may_close_a_busy_publisher(self):
        app = lab.deploy("multicast", COMPLETE)
        frames = self.pool.submit(list, self.a.subscribe(app, follow=False))
        code = """
out = opus.connect(path).publish(app)
out.sinks(1)
signal.signal(signal.SIGALRM, lambda *_: out.close())
signal.setitimer(signal.ITIMER_REAL, 0.05)
try:
    for sent in range(10**9):
        out.send(b"%d" % sent)
except opus.Closed:
    print(sent)
"""
        sent = int(self.program(code, app).communicate()[0])
        self.assertEqual([int(it.data) for it in frames.result(TIMEOUT_S)], list(range(sent)))

    def test_send_returns_before_the_node_answers_until_the_outbox_is_full(self):
        publisher, subscriber = self.feed(self.b, self.a)
        for size, room in (1, 1024), (64 << 10, 8):
            with lab.paused("b"):
                for _ in range(room):
                    publisher.send(bytes(size))
                full = self.pool.submit(publisher.send, bytes(size))
                self.assertFalse(wait([full], 0.2).done)
            self.assertEqual({len(it) for it in data(subscriber, room + 1)}, {size})
            publisher.flush()

    def test_errors_come_later_and_the_messages_stay(self):
        publisher, subscriber = self.feed(self.connect("b", patience=0.3), self.a)
        with lab.paused("b"):
            publisher.send(b"one")
            publisher.send(b"two")
            lab.kill("b")
        self.assertRaises(opus.NodeGone, publisher.flush)
        self.assertRaises(opus.NodeGone, publisher.send, b"refused")
        lab.start("b")
        eventually(lambda: publisher.sinks(at_least=1))
        publisher.send(b"three")
        self.assertEqual(data(subscriber, 3), [b"one", b"two", b"three"])

    def test_close_raises_for_messages_that_never_left(self):
        publisher, _ = self.feed(self.connect("b", patience=0.3), self.a)
        with lab.paused("b"):
            publisher.send(b"one")
            lab.kill("b")
        with self.assertLogs("opus"):
            self.assertRaises(opus.NodeGone, publisher.close)


class Asyncio(Case):
    def test_same_names_work_awaited(self):
        app = lab.deploy("multicast", COMPLETE)
        replica, port = self.service(self.a)

        async def collect(node):
            return [frame.data async for frame in node.subscribe(app, follow=False)]

        async def main():
            async with opus.aio.connect(lab.socket("a")) as a:
                b = await opus.aio.connect(lab.socket("b"))
                frames = asyncio.ensure_future(collect(b))
                async with a.publish(app) as publisher:
                    await publisher.sinks(at_least=1)
                    await asyncio.gather(*(publisher.send(str(n)) for n in range(1000)))
                self.assertEqual(await frames, [b"%d" % n for n in range(1000)])
                reader, writer = await asyncio.open_connection(sock=await b.dial(replica.app, port))
                writer.write(b"line\n")
                self.assertEqual(await reader.readline(), b"line\n")
                writer.close()
                await b.close()

        asyncio.run(asyncio.wait_for(main(), TIMEOUT_S))
