// The installed package against real nodes.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import net from "node:net";
import { buffer, text } from "node:stream/consumers";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { Closed, NodeGone, connect } from "opus-ipc";
import { COMPLETE, Lab, TIMED, TIMEOUT_S, eventually } from "./lab.mjs";

const lab = await new Lab().open();

/** Defines a test whose body gets a connection to each node. */
function check(title, { patience = TIMEOUT_S }, body) {
  test(title, { timeout: 2000 * TIMEOUT_S }, async (t) => {
    await lab.start("b");
    const nodes = await Promise.all(["a", "b"].map((it) => connect(lab.socket(it), { patience })));
    t.after(() => Promise.allSettled(nodes.map((node) => node.close())));
    await body(...nodes);
  });
}

const range = (length) => Array.from({ length }, (_, n) => n);
const noise = (length) => Buffer.from(Uint8Array.from({ length }, (_, n) => (n * 7) % 251));
const texts = (frames) => frames.map(({ data }) => data.toString());

async function take(receiver, count) {
  const frames = [];
  while (frames.length < count) frames.push(await receiver.recv({ timeout: TIMEOUT_S }));
  return frames;
}

async function collect(iterable) {
  const frames = [];
  for await (const frame of iterable) frames.push(frame);
  return frames;
}

async function feed(source, sink, tables = COMPLETE) {
  const app = await lab.deploy("multicast", tables);
  const [subscriber, publisher] = [await sink.subscribe(app), await source.publish(app)];
  await publisher.sinks(1);
  return [publisher, subscriber];
}

/** Serves an echo server. Returns the replica and the server's port. */
async function service(node, prefix = "", options = {}) {
  const echo = (client) => client.on("error", () => {}).pipe(client);
  const server = net.createServer({ allowHalfOpen: true }, echo).listen(0, "127.0.0.1").unref();
  await once(server, "listening");
  const { port } = server.address();
  return [await node.serve(await lab.deploy("service"), `${prefix}${port}`, options), port];
}

/** Sends 600 numbered messages. Node `b` dies when 100 have arrived. */
async function restartDuring(publisher, subscriber) {
  const sending = (async () => {
    for (const n of range(600)) await publisher.send(`${n}`.padEnd(n % 10 ? 0 : 100_000));
    await publisher.flush();
  })();
  const frames = await take(subscriber, 100);
  await lab.kill("b");
  await lab.start("b");
  while (Number(frames.at(-1).data) !== 599) frames.push(...(await take(subscriber, 1)));
  await sending;
  return frames;
}

check("finds the node by environment", {}, async (a) => {
  process.env.OPUS_SOCKET = `unix:${lab.socket("a")}`;
  const { pid } = await (await connect()).call("node.status");
  assert.equal(pid, (await a.call("node.status")).pid);
  await assert.rejects(connect(lab.socket("none")), /NodeGone: no node at .*opus-node run/);
});

check("refusals have code, message and help", {}, async (a) => {
  const refusal = { name: "Refused", code: "not_found", msg: /nothing/, help: /app list/ };
  await assert.rejects(a.subscribe("nothing"), refusal);
  await assert.rejects(a.call("no.such"), { code: "unsupported" });
  await assert.rejects(a.call("app.deploy", { signed: noise(2 << 20) }), { code: "too_large" });
});

check("call reaches streams", {}, async (a) => {
  const { att } = await a.call("app.attach", { app: await lab.deploy("multicast"), as: "source" });
  for await (const item of await a.call("membership.watch", { att, credit: 1 })) {
    if (item.synced) return;
  }
  assert.fail("the stream ended");
});

check("closing the node ends a loop", {}, async (a) => {
  const subscriber = await a.subscribe(await lab.deploy("multicast"));
  await assert.rejects(subscriber.recv({ timeout: 0.01 }), { name: "TimeoutError" });
  const [frames] = await Promise.all([collect(subscriber), a.close()]);
  assert.deepEqual(frames, []);
  await assert.rejects(a.call("node.status"), Closed);
});

check("concurrent sends keep their order", {}, async (a, b) => {
  const app = await lab.deploy("multicast", COMPLETE);
  const frames = collect(b.subscribe(app, { follow: false }));
  const publisher = await a.publish(app);
  await publisher.sinks(1);
  await Promise.all(range(2000).map((n) => publisher.send(`${n}`)));
  await publisher.close();
  assert.deepEqual(texts(await frames).map(Number), range(2000));
  assert.ok((await frames).every(({ source, gap }) => source.equals(publisher.id) && !gap));
});

check("a loop follows the next source", {}, async (a, b) => {
  const [first, subscriber] = await feed(a, b);
  await first.send("");
  await first.close();
  const second = await a.publish(first.app);
  await second.sinks(1);
  await second.send(new TextEncoder().encode("two"));
  assert.deepEqual(texts(await take(subscriber, 2)), ["", "two"]);
});

check("long messages arrive whole", {}, async (a, b) => {
  const [publisher, subscriber] = await feed(a, b);
  const messages = [65536, 65537, 1 << 20, 1].map(noise);
  await Promise.all(messages.map((message) => publisher.send(message)));
  assert.ok((await take(subscriber, 4)).every(({ data }, n) => data.equals(messages[n])));
  await assert.rejects(publisher.send(noise((1 << 20) + 1)), { code: "too_large" });
});

check("a late subscriber gets the last message", {}, async (a, b) => {
  const publisher = await a.publish(await lab.deploy("multicast", COMPLETE));
  await Promise.all([publisher.send("41"), publisher.send("42"), publisher.close()]);
  assert.deepEqual(texts(await take(await b.subscribe(publisher.app, { last: 1 }), 1)), ["42"]);
});

check("a standby takes over", {}, async (a, b) => {
  const [first, subscriber] = await feed(a, a);
  const standby = b.publish(first.app, { standby: true });
  await first.send("one");
  await first.flush();
  assert.equal(await Promise.race([standby, "waiting"]), "waiting");
  await first.close();
  await (await standby).sinks(1);
  await (await standby).send("two");
  assert.deepEqual(texts(await take(subscriber, 2)), ["one", "two"]);
});

check("publishing needs the permit", {}, async (_, b) => {
  const app = await lab.deploy("multicast", '[access]\nsend = "owner"\n');
  await assert.rejects(b.publish(app), { code: "denied" });
  const { peer_id: peer } = await b.call("node.status");
  const line = `--socket a.sock app permit ${app} --node ${peer} --role send --key owner.key`;
  await b.publish(app, { permit: await lab.run(line) });
});

check("members have names and get direct messages", {}, async (a, b) => {
  const app = await lab.deploy("multi-sender", TIMED);
  const seats = Object.entries({ alice: a, bob: b, carol: b });
  const peers = await Promise.all(seats.map(([name, node]) => node.join(app, { name })));
  const [alice, bob] = peers;
  for (const peer of peers) await eventually(async () => (await peer.members()).length === 3);
  const to = (await alice.members()).find(({ name }) => name === "bob");
  await alice.send(noise(200_000), { to });
  const [{ data, source, toMe }] = await take(bob, 1);
  assert.ok(data.equals(noise(200_000)) && source.equals(alice.id) && toMe);
  await bob.send("all");
  for (const peer of peers) assert.deepEqual(texts(await take(peer, 1)), ["all"]);
  await assert.rejects(alice.send("?", { to: Buffer.alloc(32) }), { code: "not_found" });
});

check("dial reaches a replica", {}, async (a, b) => {
  const [replica, port] = await service(b);
  const [socket, sent] = [await a.dial(replica.app, port), noise(3 << 20)];
  assert.ok((await buffer(socket.end(sent))).equals(sent));
});

check("dialling a private service needs the permit", {}, async (a, b) => {
  const app = await lab.deploy("service", '[access]\nserve = "owner"\nconnect = "owner"\n');
  const line = `--socket a.sock app permit ${app} --key owner.key`;
  const permit = async (node, role) =>
    lab.run(`${line} --role ${role} --node ${(await node.call("node.status")).peer_id}`);
  const [, port] = await service(a);
  await a.serve(app, port, { permit: await permit(a, "serve") });
  await assert.rejects(b.dial(app), { code: "denied" });
  const socket = await b.dial(app, port, { permit: await permit(b, "connect") });
  assert.equal(`${await buffer(socket.end("?"))}`, "?");
});

check("a replica states its capacity and URL", {}, async (a, b) => {
  const offer = { capacity: 1e10, url: "https://example.org" };
  const [{ app }] = await service(b, "", offer);
  const listed = async () => (await a.call("route.list", { app })).nodes[0];
  const { capacity, url } = await eventually(listed);
  assert.deepEqual({ capacity, url }, offer);
});

check("closing the node cuts its sockets quietly", {}, async (a, b) => {
  const [replica, port] = await service(b);
  const socket = await a.dial(replica.app, port);
  await Promise.all([a.close(), new Promise((resolve) => socket.on("close", resolve))]);
});

check("a dead replica resets the socket, and returns", {}, async (a, b) => {
  const [replica] = await service(b, "80:");
  for (const _ of range(2)) {
    const socket = await eventually(() => a.dial(replica.app, 80));
    socket.write("?");
    assert.equal(`${await once(socket, "data")}`, "?");
    await Promise.all([assert.rejects(buffer(socket), { code: "ECONNRESET" }), lab.kill("b")]);
    await lab.start("b");
  }
});

check("a subscriber resumes without gap or duplicate", {}, async (a, b) => {
  const patient = "[delivery]\npatience_ms = 30000\n";
  const frames = await restartDuring(...(await feed(a, b, COMPLETE + patient)));
  assert.deepEqual(texts(frames).map(Number), range(600));
  assert.ok(frames.every(({ gap }) => !gap));
});

check("a subscriber resumes before its first message", {}, async (a, b) => {
  const [publisher, subscriber] = await feed(a, b);
  await lab.kill("b");
  await publisher.send("meanwhile");
  await lab.start("b");
  assert.deepEqual(texts(await take(subscriber, 1)), ["meanwhile"]);
});

check("a publisher resends unacknowledged messages", {}, async (a, b) => {
  const frames = await restartDuring(...(await feed(b, a)));
  assert.deepEqual(texts(frames).map(Number), range(600));
  assert.ok(frames.every(({ gap, duplicate }) => !gap && !duplicate));
});

check("flush throws once for a receiver that is left behind", {}, async (a, b) => {
  const [publisher] = await feed(a, b, `${COMPLETE}[delivery]\nstall_ms = 600\n`);
  await Promise.all(range(600).map(() => publisher.send("unread")));
  await assert.rejects(publisher.flush(), { code: "slow_consumer" });
  await publisher.flush();
  await assert.rejects(publisher.close(), { code: "slow_consumer" });
});

/** Returns the name and the subscriber of a feed that has broken off. */
async function brokenFeed(source, sink) {
  const app = await lab.deploy("multicast", COMPLETE);
  const subscriber = await sink.subscribe(app, { follow: false });
  const { att } = await source.call("app.attach", { app, as: "source" });
  await source.call("frames.send", { att, data: Buffer.from("first") });
  assert.deepEqual(texts(await take(subscriber, 1)), ["first"]);
  await source.call("app.detach", { att });
  return [app, subscriber];
}

const gaps = (frames) => frames.map(({ data, gap }) => [`${data}`, gap]);

check("a second attempt is a gap for a receiver of one stream", {}, async (a, b) => {
  const [app, subscriber] = await brokenFeed(a, b);
  const again = await a.publish(app);
  await again.send("again");
  await again.close();
  assert.deepEqual(gaps(await collect(subscriber)), [["again", true]]);
});

check("a receiver of one stream ends without its source", { patience: 1 }, async (a, b) => {
  const [, subscriber] = await brokenFeed(a, b);
  assert.deepEqual(gaps(await collect(subscriber)), [["", true]]);
});

check("a node that stays away is an error", { patience: 0.3 }, async (_, b) => {
  const [publisher, subscriber] = await feed(b, b);
  await lab.kill("b");
  await assert.rejects(collect(subscriber), NodeGone);
  await assert.rejects(publisher.send("lost"), /NodeGone: .*waited 0.3 s/);
  await assert.rejects(b.call("node.status"), NodeGone);
  await lab.start("b");
  await eventually(() => publisher.sinks(1));
  await publisher.send("back");
  assert.deepEqual(texts(await eventually(() => take(subscriber, 1))), ["back"]);
});

/** Starts a program that has the publisher `out` at node `b`, and never closes it. */
function program(app, code, run = "main()", start = "await out.sinks(1);") {
  const source = `
    const fs = require("node:fs");
    const line = () => fs.readSync(0, Buffer.alloc(1));
    async function main() {
      const node = await require("opus-ipc").connect(${JSON.stringify(lab.socket("b"))});
      const out = await node.publish("${app}");
      ${start}
      ${code}
    }
    ${run}`;
  const child = spawn(process.execPath, ["-e", source], { timeout: 1000 * TIMEOUT_S });
  return [child, Promise.all([once(child, "exit"), text(child.stderr)])];
}

// The long messages do not fit into the socket at once.
const LOOP = `for (let n = 0; n < 5002; n++) await out.send(String(n).padEnd(n % 1500 ? 0 : 3e5));`;
const IN_WORKER = `
  const worker = new (require("node:worker_threads").Worker)(main + "; main()", { eval: true });
  worker.on("message", () => process.exit());`;

for (const [title, end, run] of [
  ["process.exit", "process.exit()"],
  ["the end of a worker", 'require("node:worker_threads").parentPort.postMessage(0)', IN_WORKER],
]) {
  check(`${title} loses nothing`, {}, async (a) => {
    const app = await lab.deploy("multicast", COMPLETE);
    const subscriber = await a.subscribe(app);
    const [, ended] = program(app, LOOP + end, run);
    assert.deepEqual(texts(await take(subscriber, 5002)).map(Number), range(5002));
    assert.deepEqual(await ended, [[0, null], ""]);
  });
}

/** Starts a program that sends 500 kB to a stopped node and exits, and then runs `meanwhile`. */
async function exitWhilePaused(app, meanwhile) {
  const code = `
    fs.writeSync(1, "?"), line();
    await Promise.all([0, 1, 2, 3, 4, 5, 6, 7].map((n) => out.send(String(n).padEnd(62_500))));
    fs.writeSync(1, "?"), process.exit();`;
  const [child, ended] = program(app, code);
  await once(child.stdout, "data");
  await lab.paused("b", async () => {
    child.stdin.write("?");
    await once(child.stdout, "data");
    await meanwhile();
  });
  return ended;
}

check("the exit completes a call that is partly written", {}, async (a) => {
  const subscriber = await a.subscribe(await lab.deploy("multicast", COMPLETE));
  assert.deepEqual(await exitWhilePaused(subscriber.app, () => sleep(200)), [[0, null], ""]);
  assert.deepEqual(texts(await take(subscriber, 8)).map(Number), range(8));
});

check("a loss at exit sets the exit code", {}, async (a) => {
  const { app } = await a.subscribe(await lab.deploy("multicast", COMPLETE));
  const [[code], errors] = await exitWhilePaused(app, () => lab.kill("b"));
  assert.match(errors, /the last 8 messages to .* may be lost/);
  assert.equal(code, 1);
});

check("a program that blocks after a few sends holds none back", {}, async (a) => {
  const subscriber = await a.subscribe(await lab.deploy("multicast", COMPLETE));
  const code = `
    await out.send("first"), await out.flush();
    while (line()) for (const it of "abc") await out.send(it);
    process.exit();`;
  const [child, ended] = program(subscriber.app, code);
  await take(subscriber, 1);
  for (const _ of range(3)) {
    await sleep(100);
    child.stdin.write("?");
    assert.deepEqual(texts(await take(subscriber, 3)), ["a", "b", "c"]);
  }
  child.stdin.end();
  await ended;
});

check("the exit does not wait for the program's own subscriber", {}, async () => {
  const app = await lab.deploy("multicast", `${COMPLETE}[delivery]\nstall_ms = 600000\n`);
  const code = `
    const fill = async () => { for (;;) await out.send(Buffer.alloc(4096)); };
    await node.subscribe(out.app);
    await out.sinks(1);
    setTimeout(() => process.exit(), 2000);
    await fill();`;
  const [, ended] = program(app, code, "main()", "");
  assert.deepEqual(await ended, [[0, null], ""]);
});

check("send resolves before the node answers, until the outbox is full", {}, async (a, b) => {
  const [publisher, subscriber] = await feed(b, a);
  for (const [size, room] of [[1, 1024], [64 << 10, 8]]) {
    await lab.paused("b", async () => {
      for (const _ of range(room)) await publisher.send(noise(size));
      assert.equal(await Promise.race([publisher.send(noise(size)), sleep(200, "waits")]), "waits");
    });
    assert.ok((await take(subscriber, room + 1)).every(({ data }) => data.length === size));
    await publisher.flush();
  }
});

/** Returns a feed whose publisher has two messages that its dead node never got. */
async function strandedFeed(a, b) {
  const [publisher, subscriber] = await feed(b, a);
  await lab.paused("b", async () => {
    await publisher.send("one");
    await publisher.send("two");
    await lab.kill("b");
  });
  return [publisher, subscriber];
}

check("errors come later, and the messages stay", { patience: 0.3 }, async (a, b) => {
  const [publisher, subscriber] = await strandedFeed(a, b);
  await assert.rejects(publisher.flush(), NodeGone);
  await assert.rejects(publisher.send("refused"), NodeGone);
  await lab.start("b");
  await eventually(() => publisher.sinks(1));
  await publisher.send("three");
  assert.deepEqual(texts(await take(subscriber, 3)), ["one", "two", "three"]);
});

check("close throws for messages that never left", { patience: 0.3 }, async (a, b) => {
  const [publisher] = await strandedFeed(a, b);
  await assert.rejects(publisher.close(), NodeGone);
});
