"""Two real nodes on loopback. `NODE_PROGRAM` is the path of opus-node."""

import contextlib
import itertools
import json
import os
import signal
import socket
import subprocess
import tempfile
import threading
import time

import opus

# Only a hang reaches it.
TIMEOUT_S = 30 * int(os.environ.get("OPUS_TIME_FACTOR", "1"))
COMPLETE = "[sla]\nreliability = 1.0\n"
TIMED = "[sla]\nreliability = 0.99\ndeadline_ms = 5000\n"


def eventually(check):
    """Returns the first true result of `check`, which may raise while a node starts."""
    deadline = time.monotonic() + TIMEOUT_S
    while True:
        try:
            if result := check():
                return result
            assert time.monotonic() < deadline, "timed out"
        except opus.Error:
            if time.monotonic() > deadline:
                raise
        time.sleep(0.05)


def echo_server():
    """Returns a listening socket whose clients get their own bytes back."""
    listener = socket.create_server(("127.0.0.1", 0))

    def echo(client):
        with client:
            try:
                while data := client.recv(65536):
                    client.sendall(data)
            except OSError:
                pass

    def accept():
        try:
            while True:
                threading.Thread(target=echo, args=listener.accept()[:1], daemon=True).start()
        except OSError:
            pass

    threading.Thread(target=accept, daemon=True).start()
    return listener


class Lab:
    """Node `a` stays up, and node `b` may be restarted."""

    def __init__(self):
        self._dir = tempfile.TemporaryDirectory()
        self._nodes, self._flags, self._names = {}, [], itertools.count()
        self._options = {"cwd": self._dir.name, "env": {"HOME": self._dir.name}}

    def __enter__(self):
        try:
            self._flags = ["--bootstrap", self.start("a")]
            self.start("b")
            self.run("id new --out owner.key")
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_):
        for name in list(self._nodes):
            self.kill(name)
        self._dir.cleanup()

    def socket(self, name):
        return f"{self._dir.name}/{name}.sock"

    def run(self, line):
        command = [os.environ["NODE_PROGRAM"], *line.split()]
        return subprocess.check_output(command, timeout=TIMEOUT_S, **self._options)

    def start(self, name):
        """Starts a node unless it is running. Returns its address."""
        line = f"run --data-dir {name} --socket {name}.sock --listen /ip4/127.0.0.1/tcp/0 --no-mdns"
        command = [os.environ["NODE_PROGRAM"], *line.split(), *self._flags]
        if name not in self._nodes:
            with open(f"{self._dir.name}/{name}.log", "ab") as log:
                self._nodes[name] = subprocess.Popen(command, stderr=log, **self._options)
        return eventually(lambda: self.call(name, "node.status")["listen"])[0]

    def kill(self, name, how=signal.SIGKILL):
        node = self._nodes.pop(name)
        node.send_signal(how)
        node.wait()

    @contextlib.contextmanager
    def paused(self, name):
        node = self._nodes[name]
        node.send_signal(signal.SIGSTOP)
        os.waitpid(node.pid, os.WUNTRACED)
        try:
            yield
        finally:
            node.send_signal(signal.SIGCONT)

    def call(self, name, method, **params):
        with opus.connect(self.socket(name)) as node:
            return node.call(method, **params)

    def deploy(self, kind, tables=""):
        """Deploys a new application, waits until both nodes know it, and returns its short name."""
        name = f"app{next(self._names)}"
        with open(f"{self._dir.name}/{name}.toml", "w") as spec:
            spec.write(f'name = "{name}"\nkind = "{kind}"\nversion = 1\n{tables}')
            if "access" not in tables:
                spec.write('\n[access]\nsend = "any"\nserve = "any"\n')
        self.run(f"app sign {name}.toml --key owner.key --out {name}.app")
        full = json.loads(self.run(f"--socket a.sock app deploy {name}.app --json"))["app"]
        eventually(lambda: self.call("b", "app.show", app=full))
        return name
