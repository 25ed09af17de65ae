// Sends messages in order, and keeps them until all receivers have acknowledged them.
"use strict";

const { randomBytes } = require("node:crypto");
const { setTimeout: sleep } = require("node:timers/promises");
const { isMainThread } = require("node:worker_threads");
const { LOOKUP_MS, RETRY_MS } = require("./connection.js");
const { Interrupted, Refused } = require("./errors.js");
const { sleepSync } = require("./wire.js");

// Waiting messages share a call, up to these limits.
const [BATCH_MAX, BATCH_BYTES_MAX] = [256, 512 << 10];
// `send` returns before the node has a message, while less than this is on its way there.
const [DEFERRED_MAX, DEFERRED_BYTES_MAX] = [1024, BATCH_BYTES_MAX];
// The program may block its event loop after any send. So a send waits until its message is
// written: each of the first ones after a pause, and later one in each turn. A stalled node ends
// the wait.
const [FIRST_SENDS, PAUSE_MS, TURN_MS, STALLED_MS] = [16, 10, 1, 500];
// Sending pauses while this much is unacknowledged.
const [KEPT_MAX, KEPT_BYTES_MAX] = [16_384, 16 << 20];
// Pause between flushes.
const FLUSH_MS = 20;
const MARK_BYTES = 40;

/**
 * Whether a send or flush failed because its attachment has ended. If its permit has ended, both
 * are denied, and attaching fails too.
 */
function hasEnded(error, to) {
  // An unreachable recipient is `unavailable` too, but with a time to retry.
  if (to) return error.code === "unavailable" && error.retryMs === undefined;
  return ["unavailable", "denied"].includes(error.code);
}

/** Messages on their way. It outlives sessions; `sendAll` and `confirmAll` serve one each. */
class Outbox {
  isComplete = true;
  /** Messages whose `send` has returned, and that no node has accepted yet. */
  #deferred = 0;
  #deferredBytes = 0;
  #mayDefer = false;
  #turnAt = 0;
  #firstSends = 0;
  #isStalled = false;
  /** The generator of `#sendNext`, whether its call is in flight, and then that call's outcome. */
  #job;
  #isCalling = false;
  #outcome;
  #patienceMs;
  #changed;
  #count = 0;
  #wanted = 0;
  #waiting = [];
  #kept = [];
  #keptBytes = 0;
  /** The last frame that will not be sent again: its `src`, `seq`, and time `at`. */
  #settled;
  /** The stream's id, the number of its frames so far, and whether this session has marked one. */
  #stream = randomBytes(8);
  #offset = 0;
  #isMarked = false;
  /** The last frame that a receiver was left without, and the last one reported. */
  #behind = 0n;
  #reported = 0n;

  constructor(patience, changed) {
    [this.#patienceMs, this.#changed] = [patience * 1000, changed];
  }

  /** Queues a message. Returns what its sender must wait for, if anything. */
  send(data, to) {
    const isFull = this.#deferred >= DEFERRED_MAX || this.#deferredBytes >= DEFERRED_BYTES_MAX;
    if (to || isFull || !this.#mayDefer) return this.push(data, to);
    this.#deferred += 1;
    this.#deferredBytes += data.length;
    const message = { number: ++this.#count, data, isDeferred: true, again: undefined };
    if (this.#waiting.push(message) === 1) this.#changed.notify();
    return performance.now() < this.#turnAt ? undefined : this.#turn(message);
  }

  async #turn(message) {
    if (performance.now() > this.#turnAt + PAUSE_MS) this.#firstSends = FIRST_SENDS;
    this.#turnAt = performance.now() + TURN_MS;
    this.#firstSends -= 1;
    const timeout = this.#isStalled ? TURN_MS : STALLED_MS;
    this.#isStalled = !(await this.#changed.until(() => message.again, timeout));
    this.#turnAt = performance.now() + (this.#firstSends > 0 ? 0 : TURN_MS);
  }

  /** Returns the number of messages whose `send` has returned, and that no node has. */
  owed() {
    return this.#waiting.filter(({ caller, last }) => !caller && !last).length;
  }

  /** Queues a message. Resolves when the node has accepted it. */
  push(data, to, last) {
    return new Promise((resolve, reject) => {
      this.#waiting.push({ number: ++this.#count, data, to, last, caller: { resolve, reject } });
      this.#changed.notify();
    });
  }

  /** Requests confirmation of all messages so far. Returns the number of the last one. */
  hurry() {
    this.#changed.notify();
    return (this.#wanted = this.#count);
  }

  isConfirmed(number) {
    return ((this.#kept[0] ?? this.#waiting[0])?.number ?? Infinity) > number;
  }

  /** Throws if a receiver was left behind since the last check. */
  checkReceivers() {
    if (this.#behind <= this.#reported) return;
    this.#reported = this.#behind;
    const msg = "a receiver was left behind, and may lack messages";
    const help = "to wait longer, raise stall_ms or patience_ms in the spec's [delivery]";
    throw new Refused({ code: "slow_consumer", msg, help });
  }

  /** Queues the unacknowledged messages again, after the end of a session. */
  rewind() {
    [this.#mayDefer, this.#job, this.#outcome] = [false, undefined, undefined];
    [this.#waiting, this.#kept, this.#keptBytes] = [this.#kept.concat(this.#waiting), [], 0];
    this.#offset = this.#waiting.find(({ offset }) => offset !== undefined)?.offset ?? this.#offset;
    this.#isMarked = false;
  }

  /** Returns the frame after which `rewind` continues. A receiver without it has a gap. */
  after(ownId) {
    if (!this.isComplete) return undefined;
    const { src, seq, at } = this.#settled ?? { src: ownId, seq: 0, at: performance.now() };
    return { src, seq, age_ms: Math.round(performance.now() - at) };
  }

  /** Fails and drops the messages whose `send` is still waiting. */
  fail(error) {
    if (this.#waiting.some(({ caller, offset }) => caller && offset !== undefined)) {
      this.#beginStream();
    }
    for (const { caller } of this.#waiting) caller?.reject(error);
    this.#waiting = this.#waiting.filter(({ caller }) => !caller);
  }

  async sendAll(session) {
    // A worker may end without running its exit handlers.
    this.#mayDefer = isMainThread;
    const hasNext = () => this.#waiting.length > 0 && this.#fill() < 1;
    for (;;) {
      await session.until(() => !this.#isCalling && (this.#job || hasNext()));
      const pause = this.#step(session);
      if (pause) await sleep(pause);
      this.#changed.notify();
    }
  }

  /** Gives the owed messages to the node. It blocks, and needs no event loop. */
  drain(session) {
    const { connection } = session;
    if (connection.lost) throw connection.lost;
    connection.wire.block(this.#patienceMs);
    while (this.owed() > 0) {
      while (this.#isCalling) connection.read();
      sleepSync(this.#step(session));
    }
  }

  /** Runs the job up to its next call, or its end. Returns the pause that it needs. */
  #step(session) {
    const [job, outcome] = [this.#job ?? this.#sendNext(session), this.#outcome];
    [this.#job, this.#outcome] = [undefined, undefined];
    const { done, value } = outcome instanceof Error ? job.throw(outcome) : job.next(outcome);
    if (done) return 0;
    this.#job = job;
    if (typeof value === "number") return value;
    const end = (outcome) => {
      [this.#isCalling, this.#isStalled, this.#outcome] = [false, false, outcome];
      this.#changed.notify();
    };
    const params = { att: session.att, ...value };
    session.connection.begin("frames.send", params, { resolve: end, reject: end });
    this.#isCalling = true;
    return 0;
  }

  async confirmAll(session) {
    for (;;) {
      await session.until(() => this.#kept.length > 0);
      const isDue = () => this.#kept[0].number <= this.#wanted || this.#fill() > 0.5;
      await session.until(isDue, FLUSH_MS);
      const count = this.#kept.length;
      const reply = await session.call("frames.flush").catch((error) => {
        throw hasEnded(error) ? new Interrupted(error.msg) : error;
      });
      if (reply.left_behind > this.#behind) this.#behind = BigInt(reply.left_behind);
      for (const { data, sent } of this.#kept.splice(0, count)) {
        this.#keptBytes -= data.length;
        this.#settled = sent ?? this.#settled;
      }
      this.#changed.notify();
    }
  }

  /** Follows the drop of a message that may have left, whose offset no other one may take. */
  #beginStream() {
    [this.#stream, this.#offset, this.#isMarked] = [randomBytes(8), 0, false];
    for (const message of [...this.#kept, ...this.#waiting]) message.offset = undefined;
  }

  /** The mark of the next frame, with an unknown length and no digest. */
  #mark() {
    const mark = Buffer.concat([this.#stream], MARK_BYTES).fill(0xff, 16, 24);
    mark.writeBigUInt64BE(BigInt(this.#offset), 8);
    return mark;
  }

  #fill() {
    return Math.max(this.#kept.length / KEPT_MAX, this.#keptBytes / KEPT_BYTES_MAX);
  }

  #batch(payloadMax) {
    let size = 0;
    const head = this.#waiting.slice(0, BATCH_MAX);
    const end = head.findIndex(({ data, to, last, again }) => {
      const fits = data.length <= payloadMax && (size += data.length) <= BATCH_BYTES_MAX;
      return !fits || to || last || again !== head[0].again;
    });
    return end < 0 ? head : head.slice(0, Math.max(end, 1));
  }

  /** Yields the params of a `frames.send`, and gets its outcome; or yields a pause. */
  *#sendNext(session) {
    const step = session.wire.welcome.limits.payload;
    const batch = this.#batch(step);
    const { data, to, last, again } = batch[0];
    let [at, refusal] = [0, undefined];
    // From here on, receivers may get them twice.
    for (const message of batch) message.again = true;
    const start = this.#offset;
    if (!to) batch.forEach((message, index) => (message.offset = start + index));
    try {
      for (; at + step < data.length; at += step) {
        yield* this.#send(session, { data: [data.subarray(at, at + step)], to, again, more: true });
      }
      const rest = at > 0 ? [data.subarray(at)] : batch.map((it) => it.data);
      const end = yield* this.#send(session, { data: rest, to, again, last });
      // A flush confirms whole batches.
      if (!to) batch.at(-1).sent = { src: session.id, seq: end - 1n, at: performance.now() };
    } catch (error) {
      if (!(error instanceof Refused)) throw error;
      // No `send` can report the hole, so the later messages must not pass these.
      if (!to && batch.some(({ caller }) => !caller)) throw error;
      refusal = error;
      if (!to && (again || this.#offset !== start)) this.#beginStream();
      if (at > 0 && error.code !== "not_found") {
        // The next message must not continue this one.
        session.end(new Interrupted(`a message was cut: ${error.message}`));
      }
    }
    // `fail` may have dropped them.
    if (this.#waiting[0] !== batch[0]) return;
    for (const message of this.#waiting.splice(0, batch.length)) this.#finish(message, refusal);
  }

  /** Returns the sequence number after the last frame, once the node has accepted all. */
  *#send(session, params) {
    for (const began = performance.now(); ; ) {
      try {
        const mark = this.#isMarked || params.to ? undefined : this.#mark();
        const { seq, n } = yield { ...params, mark };
        if (n > 0 && !params.to) [this.#offset, this.#isMarked] = [this.#offset + n, true];
        const before = BigInt(seq) - 1n;
        if (!params.to) this.#settled ??= { src: session.id, seq: before, at: performance.now() };
        params.data = params.data.slice(n);
        if (params.data.length === 0) return BigInt(seq) + BigInt(n);
      } catch (error) {
        if (hasEnded(error, params.to)) throw new Interrupted(error.msg);
        const isBusy = error.code === "busy" && performance.now() - began < this.#patienceMs;
        // Until the member list is back, a restarted node may miss a recipient.
        const isEarly = performance.now() - session.resumedAt < LOOKUP_MS;
        const isUnknown = ["not_found", "unavailable"].includes(error.code);
        if (!isBusy && !(isEarly && isUnknown)) throw error;
        yield Math.min(error.retryMs || RETRY_MS, 1000);
      }
    }
  }

  #finish(message, refusal) {
    if (message.isDeferred) {
      message.isDeferred = false;
      this.#deferred -= 1;
      this.#deferredBytes -= message.data.length;
    }
    if (!refusal && (this.isComplete || message.to)) {
      this.#kept.push(message);
      this.#keptBytes += message.data.length;
    }
    if (!refusal) message.caller?.resolve();
    else if (message.caller) message.caller.reject(refusal);
    else process.emitWarning(`failed to send a message again: ${refusal.message}`, "OpusWarning");
    message.caller = undefined;
  }
}

module.exports = { Outbox };
