// Sequences of frames that real nodes produce only by rare timing.

import assert from "node:assert/strict";
import { test } from "node:test";
import { Inbox } from "opus-ipc/lib/inbox.js";

const [A, B, BOOT] = [Buffer.alloc(32, "a"), Buffer.alloc(32, "b"), 2 ** 40];
const [GAP, LAST, DIRECT, DUPLICATE, MORE, NOTICE, MARKED] = [2, 4, 8, 16, 32, 64, 128];

/** Returns the texts of the resulting messages, with `!` before each gap. */
function push(inbox, ...items) {
  for (const [src, seq, flags, data] of items) {
    inbox.push([src, BOOT + seq, flags, Buffer.from(data)]);
  }
  const messages = Array.from(inbox.messages.slice(), () => inbox.pop());
  return messages.map(({ data, gap }) => `${gap ? "!" : ""}${data}`);
}

test("joins interleaved parts", () => {
  const items = [[A, 1, MORE, "a"], [B, 1, MORE, "b"], [A, 1, DIRECT, "d"], [A, 2, 0, "A"]];
  assert.deepEqual(push(new Inbox(), ...items, [B, 2, 0, "B"]), ["d", "aA", "bB"]);
});

test("a gap drops the partial message", () => {
  const items = [[A, 1, MORE, "cut"], [A, 2, GAP, "x"], [A, 5, 0, "y"]];
  assert.deepEqual(push(new Inbox(), ...items), ["!x", "!y"]);
});

test("resumes before a partial message and drops replays", () => {
  const [inbox, items] = [new Inbox(), [[A, 1, 0, "one"], [A, 2, MORE, "t"]]];
  push(inbox, ...items, [A, 9, DIRECT, "d"]);
  assert.deepEqual(inbox.rewind(), [{ src: A, seq: BigInt(BOOT + 1) }]);
  assert.deepEqual(push(inbox, ...items, [A, 3, 0, "wo"]), ["two"]);
});

test("end marker and restart are neither message nor gap", () => {
  const items = [[A, 1, 0, ""], [A, 2, LAST, ""], [A, BOOT + 1, 0, "x"]];
  assert.deepEqual(push(new Inbox(), ...items), ["", "x"]);
});

test("a marked stream repeats nothing after a restart", () => {
  const mark = (offset) => `stream 1${String.fromCharCode(offset).padStart(8, "\0")}`.padEnd(40);
  const inbox = new Inbox();
  push(inbox, [A, 1, MARKED, `one${mark(0)}`], [A, 2, MORE, "t"]);
  const again = [[A, BOOT + 1, MARKED | GAP, `one${mark(0)}`], [A, BOOT + 2, MORE, "t"]];
  assert.deepEqual(push(inbox, ...again, [A, BOOT + 3, 0, "wo"]), ["two"]);
  assert.deepEqual(push(inbox, [A, 2 * BOOT + 1, MARKED, `x${mark(4)}`]), ["!x"]);
});

test("a late receiver learns of possible repeats", () => {
  const [inbox, mark] = [new Inbox(), `stream 1${"\x04".padStart(8, "\0")}`.padEnd(40)];
  for (const [seq, flags, text] of [
    [6, 0, "six"],
    [BOOT + 1, MARKED | DUPLICATE, `five${mark}`],
    [BOOT + 2, DUPLICATE, "six"],
    [BOOT + 3, 0, "seven"],
  ]) {
    inbox.push([A, BOOT + seq, flags, Buffer.from(text)]);
  }
  assert.deepEqual(inbox.messages.map(({ duplicate }) => duplicate), [false, true, true, false]);
});

test("an oversized message becomes a gap", () => {
  const parts = Array.from({ length: 39 }, (_, n) => [A, n + 1, MORE, Buffer.alloc(65536)]);
  assert.deepEqual(push(new Inbox(), ...parts, [A, 40, 0, ""], [A, 41, 0, "x"]), ["!x"]);
});

test("a gap without a next message is an empty frame", () => {
  const inbox = Object.assign(new Inbox(), { isComplete: true });
  const items = [[A, 1, 0, "x"], [A, 0, NOTICE | GAP, ""], [B, 5, GAP | LAST, ""]];
  assert.deepEqual(push(inbox, ...items), ["x", "!", "!"]);
});

test("an unconfirmed stream is a gap", () => {
  const inbox = Object.assign(new Inbox(), { isComplete: true });
  push(inbox, [A, 1, 0, "a"], [B, 1, 0, "b"], [Buffer.alloc(32, "c"), 1, LAST, ""]);
  inbox.expectConfirmations();
  push(inbox, [A, 0, NOTICE, ""]);
  inbox.reportUnconfirmed();
  assert.deepEqual(inbox.messages.map((it) => [it.source, it.gap]), [[B, true]]);
  inbox.expectConfirmations();
  inbox.push([A, 0, NOTICE, Buffer.alloc(0)]);
  inbox.reportUnconfirmed();
  assert.equal(inbox.messages.length, 1, "a second absence repeats the gap");
});
