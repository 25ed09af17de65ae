// Stores at real nodes, and a mock node that fails each commit.

import assert from "node:assert/strict";
import { once } from "node:events";
import fs from "node:fs";
import net from "node:net";
import os from "node:os";
import { test } from "node:test";
import { decode, encode } from "cbor-x";
import { Interrupted, connect } from "opus-ipc";
import { Lab, TIMEOUT_S, eventually } from "./lab.mjs";

const lab = new Lab();
await lab.open();
await lab.run("--socket a.sock limit --hosting all");
await lab.run("--socket a.sock state create api --key owner.key");

/** Defines a test whose body gets a bucket of its own at node `a`, and that node. */
function check(title, body) {
  test(title, { timeout: 2000 * TIMEOUT_S }, async (t) => {
    const node = await connect(lab.socket("a"));
    t.after(() => node.close());
    await body(node.state("api", { bucket: title }), node);
  });
}

check("half an emoji fails only its own call", async (store) => {
  const other = store.add("😀");
  await assert.rejects(store.get("😀".slice(0, 1)), { code: "bad_request" });
  assert.equal(Number(await other), 1);
});

const range = (length) => Array.from({ length }, (_, number) => number);

check("values, counters and buckets", async (store, node) => {
  const rev = await store.set("text", "é");
  await store.set("part", Uint8Array.of(1, 2, 3).subarray(1));
  assert.deepEqual(await store.get("text"), { value: Buffer.from("é"), rev });
  const [part, absent] = await store.getMany(["part", "absent"], { local: true });
  assert.deepEqual([part.value, absent], [Buffer.of(2, 3), undefined]);
  assert.equal(await node.state("api").get("text"), undefined);

  assert.equal(await store.add("n"), 1);
  assert.equal(await store.add("n", -(2 ** 40)), 1 - 2 ** 40);
  assert.equal(await store.add("large", 2n ** 62n), 2n ** 62n);
  await store.delete("text");
  assert.deepEqual(await store.list(), ["large", "n", "part"]);
  assert.equal((await store.show()).hosts[0].role, "leader");
});

check("a failed condition applies no change", async (store) => {
  const rev = await store.set("lock", "mine", { ifRev: 0 });
  const changes = [["add", "n", 2], ["delete", "lock"], ["add", "n", 3]];

  await assert.rejects(store.set("lock", "yours", { ifRev: 0 }), { code: "exists" });
  const ifRev = new Map([["lock", 0]]);
  await assert.rejects(store.commit(changes, { ifRev }), { code: "exists" });
  assert.deepEqual((await store.commit(changes, { ifRev: { lock: rev } })).sums, [2, 5]);
});

check("a condition in another form is refused, for that call alone", async (store) => {
  await store.set("lock", "mine");
  const change = [["set", "lock", "yours"]];
  for (const options of [{ ifRev: 0 }, { ifRev: null }, { ifRev: { lock: -1 } }, { if_rev: {} }]) {
    await assert.rejects(store.commit(change, options), TypeError);
  }
  for (const options of [0, { if_rev: 0 }, { ifRev: "0" }, { ifRev: { lock: 0 } }]) {
    await assert.rejects(store.set("lock", "yours", options), TypeError);
  }
  assert.equal((await store.get("lock")).value.toString(), "mine");
});

check("list joins pages", async (store) => {
  const keys = range(2100).map((number) => `k${String(number).padStart(4, "0")}`);
  for (const page of range(21)) {
    await store.commit(keys.slice(100 * page, 100 * page + 100).map((key) => ["set", key, ""]));
  }
  await store.set("other", "");

  assert.deepEqual(await store.list("k"), keys);
  assert.deepEqual(await store.list("k", { after: "k1097" }), keys.slice(1098));

  const found = [];
  for await (const [key, { value }] of store.entries("k")) {
    if (found.push(key + value) === 1) await store.deletePrefix("k");
  }
  assert.deepEqual(found, keys);
  assert.deepEqual(await store.list(), ["other"]);
  await assert.rejects(store.deletePrefix(""), { code: "bad_request" });
});

check("writes that are not awaited keep their order", async (store) => {
  const sums = await Promise.all(range(200).map(() => store.add("n")));
  assert.deepEqual(sums, range(200).map((number) => number + 1));
});

check("bad calls do not disturb others", async (store) => {
  const calls = [
    store.set("k", Buffer.alloc((256 << 10) + 1)),
    store.set("k", Buffer.alloc(2 << 20)),
    store.getMany(Array(70_000).fill("")),
    store.add("k", 2n ** 64n),
    store.add("k", NaN),
    store.set("k", 5),
    store.commit([["delete", "k", "other"]]),
    store.add("k"),
  ];

  const results = await Promise.all(calls.map((call) => call.catch((why) => why.code ?? why.name)));
  const codes = ["too_large", "too_large", "too_large", "bad_request", "bad_request"];
  assert.deepEqual(results, [...codes, "TypeError", "TypeError", 1]);
});

check("permits", async (store) => {
  await store.set("k", "v");
  await lab.start("b");
  await eventually(() => lab.call("b", "app.show", { app: "api" }));
  const other = await connect(lab.socket("b"));
  const { peer_id: peer } = await other.call("node.status");
  const line = `--socket a.sock app permit api --key owner.key --node ${peer} --role read`;

  await assert.rejects(other.state("api").get("k"), { code: "denied" });
  const permitted = other.state("api", { bucket: "permits", permit: await lab.run(line) });
  assert.deepEqual(await permitted.list(), ["k"]);
  await assert.rejects(permitted.delete("k"), { code: "denied" });
  await other.close();
});

/** Starts a node that closes the connection at its first call, and refuses the others in turn. */
async function mockNode(t, version, codes) {
  const calls = [];
  const server = net.createServer((socket) => {
    const send = (frame) => {
      const item = encode(frame);
      socket.write(Buffer.concat([Buffer.of(0, 0, 0, item.length), item]));
    };
    // The client waits for each answer, so a chunk is a frame.
    socket.on("data", (chunk) => {
      const [kind, number, ...call] = decode(chunk.subarray(4));
      if (kind === 0) send([0, { version }]);
      else if (calls.push(call) === 1) socket.destroy();
      else send([3, number, { code: codes.shift(), msg: "mock", retry_ms: 0 }]);
    });
  });

  const directory = fs.mkdtempSync(`${os.tmpdir()}/opus-`);
  await once(server.listen(`${directory}/s`), "listening");
  t.after(() => {
    server.close();
    fs.rmSync(directory, { recursive: true });
  });
  const node = await connect(`${directory}/s`);
  t.after(() => node.close());
  return { calls, store: node.state("api") };
}

test("a commit is never repeated", async (t) => {
  const { calls, store } = await mockNode(t, "10.0.0-rc.1", ["deadline", "unavailable"]);

  await assert.rejects(store.add("n"), Interrupted);
  await assert.rejects(store.add("n"), { code: "deadline" });
  await assert.rejects(store.add("n"), { code: "unavailable" });

  const params = { app: "api", if: [], ops: [{ op: "add", key: "n", value: 1 }] };
  assert.deepEqual(calls, Array(3).fill(["state.commit", params]));
});

test("an older node is refused", async (t) => {
  const message = /version 0\.4\.99.*restart the node/;
  await assert.rejects(mockNode(t, "0.4.99", []), { code: "version", message });
});

test("a later node is accepted", async (t) => {
  await mockNode(t, "0.100.0", []);
});
