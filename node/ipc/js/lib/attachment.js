// A program's place in an application, which survives restarts of the node.
//
// Each attachment has its own connection, so that a slow one never holds up another.
"use strict";

const { setTimeout: sleep } = require("node:timers/promises");
const { Connection, RETRY_MS, Signal, Stream, patiently, waited } = require("./connection.js");
const { Closed, Interrupted, NodeGone, Refused } = require("./errors.js");
const { Inbox, MESSAGE_BYTES_MAX } = require("./inbox.js");
const { Outbox } = require("./outbox.js");
const { Kind, Wire } = require("./wire.js");

// Credit is granted in steps of at least this many frames, unless none is left.
const CREDIT_STEP = 64;
const DETACH_MS = 2000;
// Time for a restarted node to reach the senders. After that, their last messages may be missing.
const CONFIRM_MS = 30_000;
// Minimum wait for a source that is not listed, because its frames can overtake its entry.
const LISTING_MS = 3000;

/** Whether a restarting node gives this error until it has caught up. */
function isTransient(error) {
  const isRefusal = ["not_found", "unavailable", "busy"].includes(error.code);
  return error instanceof NodeGone || isRefusal;
}

const attachments = new Set();

process.on("exit", () => {
  for (const attachment of attachments) attachment.stopReceiving();
  for (const attachment of attachments) attachment.drain();
});

/** An attachment on one connection. */
class Session {
  constructor(connection, att, id, changed, resumedAt) {
    Object.assign(this, { connection, wire: connection.wire, att, id, changed, resumedAt });
  }

  call(method, params) {
    return this.connection.call(method, { att: this.att, ...params });
  }

  stream(method) {
    return new Stream(this.connection, method, { att: this.att });
  }

  /** Like `Signal.until`, but throws when the session has ended. */
  async until(condition, ms) {
    await this.changed.until(() => this.connection.lost || condition(), ms);
    if (this.connection.lost) throw this.connection.lost;
  }

  end(why) {
    this.connection.close(why);
    this.changed.notify();
  }
}

/** The machinery behind publishers, subscribers, peers and replicas. */
class Attachment {
  app;
  id;
  onClose = () => {};
  #options;
  #params;
  #changed = new Signal();
  #inbox;
  #outbox;
  /** The newest connection, which may still be attaching. */
  #connection;
  #session;
  /** Why operations fail. An error of an outage is cleared when the node is back. */
  #error;
  #attachedAt;
  #closing;
  #isReady = true;
  #isCompleteGroup = false;
  #hasSent = false;
  #grant = () => {};

  /** `options`: `paths`, `patience` in seconds, and `follow`. */
  constructor(params, options) {
    const lease = process.env.OPUS_LEASE && Buffer.from(process.env.OPUS_LEASE, "hex");
    this.#params = Object.fromEntries(Object.entries({ ...params, lease }).filter(([, it]) => it));
    this.#options = options;
    this.#inbox = new Inbox(params.last ?? 0);
    this.#outbox = new Outbox(options.patience, this.#changed);
  }

  async open() {
    this.#attachedAt = performance.now();
    this.#session = await patiently(this.#options.patience, () => this.#attach());
    this.#run().catch((error) => this.#fail(error));
    attachments.add(this);
  }

  /** At exit, no sender may wait for this program to read. */
  stopReceiving() {
    if (this.#outbox.owed() === 0) return this.#connection.close();
    this.#inbox.discard();
    this.#grant();
  }

  /** Gives the outbox to the node, when the program ends without `close`. */
  drain() {
    try {
      if (this.#outbox.owed() > 0) this.#outbox.drain(this.#session);
      this.#connection.close();
    } catch (error) {
      const loss = `the last ${this.#outbox.owed()} messages to ${this.app} may be lost`;
      console.error(`opus-ipc: ${loss}: ${(this.#error ?? error).message}`);
      process.exitCode ||= 1;
    }
  }

  async send(data, { to } = {}) {
    const bytes = toBytes(data);
    const id = to === undefined || to === null ? undefined : toId(to);
    if (bytes.length > MESSAGE_BYTES_MAX) {
      const msg = `the message has ${bytes.length} bytes; the limit is 1 MiB`;
      throw new Refused({ code: "too_large", msg });
    }
    if (this.#closing) throw this.#closed();
    if (this.#error) throw this.#error;
    this.#hasSent ||= !id;
    const wait = this.#outbox.send(bytes, id);
    if (wait) await wait;
  }

  async flush() {
    const number = this.#outbox.hurry();
    await this.#changed.until(() => this.#outbox.isConfirmed(number) || this.#error);
    if (!this.#outbox.isConfirmed(number)) throw this.#error;
    this.#outbox.checkReceivers();
  }

  async recv({ timeout = Infinity } = {}) {
    const inbox = this.#inbox;
    const isDue = () => inbox.messages.length > 0 || inbox.ended || this.#error;
    // Another reader may take the message first.
    while (!isDue()) {
      if (await this.#changed.until(isDue, timeout * 1000)) continue;
      throw new DOMException(`no message from ${this.app} within ${timeout} s`, "TimeoutError");
    }
    if (inbox.messages.length > 0) {
      const message = inbox.pop();
      this.#grant(1); // The node waits only for receivers that return credit.
      this.#changed.notify();
      return message;
    }
    if (!inbox.ended && !(this.#error instanceof Closed)) throw this.#error;
    return undefined;
  }

  /** Returns the members and the number of sinks, once there are `sinksMin` of them. */
  membership(sinksMin) {
    return this.#withSession(async (session) => {
      const known = new Map();
      let reported;
      for await (const item of session.stream("membership.watch")) {
        const { id, name, as: role, state, node } = item;
        const key = `${id?.toString("hex")} ${role === "sink"}`;
        if (item.synced) reported = item.sinks ?? 0;
        else if (!["joining", "joined"].includes(state)) known.delete(key);
        else known.set(key, { id: Buffer.from(id), name, role, state, node });
        // The source's node lists its sinks, and knows which of them have joined.
        const members = [...known.values()];
        const listed = members.filter((it) => it.role === "sink");
        const joined = listed.filter((it) => it.state === "joined");
        const sinks = listed.length > 0 ? joined.length : reported;
        if (reported !== undefined && sinks >= sinksMin) return { members, sinks };
      }
      throw new Refused({ code: "unavailable", msg: "the node ended the list of members" });
    });
  }

  async setReady(ready) {
    await this.#withSession((session) => session.call("app.report", { ready }));
    this.#isReady = ready;
  }

  async wait() {
    await this.#changed.until(() => this.#error);
    if (!(this.#error instanceof Closed)) throw this.#error;
  }

  close() {
    // Only the first caller gets the error.
    if (this.#closing) return this.#closing.catch(() => {});
    return (this.#closing = this.#leave());
  }

  async #leave() {
    try {
      // Without an end marker, a group's member that was away would suspect a gap in this stream.
      const hasStream = this.#params.as === "source" || (this.#isCompleteGroup && this.#hasSent);
      if (hasStream && this.#session && !this.#error) {
        await this.#outbox.push(Buffer.alloc(0), undefined, true);
      }
      await this.flush();
    } finally {
      this.#fail(this.#closed());
      attachments.delete(this);
      this.#inbox.messages = [];
      // The reply means that another program can become the source.
      const timer = setTimeout(() => this.#connection?.close(), DETACH_MS);
      await this.#session?.call("app.detach").catch(() => {});
      clearTimeout(timer);
      this.#connection?.close();
      this.onClose();
    }
  }

  #closed() {
    return new Closed(`the attachment to ${this.#params.app} is closed`);
  }

  #fail(error) {
    if (!(this.#error instanceof Closed)) this.#error = error;
    this.#outbox.fail(this.#error);
    this.#changed.notify();
  }

  async #attach() {
    if (this.#error instanceof Closed) throw this.#error;
    const connection = (this.#connection = new Connection(await Wire.open(this.#options.paths)));
    try {
      if (this.#error instanceof Closed) throw this.#error;
      const { att, app, id } = await connection.call("app.attach", this.#request());
      if (!this.#session) this.#readSpec((await connection.call("app.show", { app })).spec);
      [this.app, this.#params.app, this.id] = [app, app, Buffer.from(id)];
      const resumedAt = this.#session && performance.now();
      return new Session(connection, att, this.id, this.#changed, resumedAt);
    } catch (error) {
      connection.close();
      throw error;
    }
  }

  #request() {
    const params = { ...this.#params };
    if (this.#session && this.#outbox.isComplete && ["sink", "peer"].includes(params.as)) {
      // Where senders without a position resume.
      params.sent_unix_ms = Date.now();
      params.since_ms = Math.round(performance.now() - this.#attachedAt);
    }
    if (["sink", "peer"].includes(params.as)) params.notices = params.marks = true;
    if (this.#session && params.as !== "sink") params.after = this.#outbox.after(this.id);
    const positions = this.#inbox.rewind();
    if (positions.length === 0) return params;
    const resume = params.as === "sink" ? positions.at(-1) : undefined;
    return { ...params, last: undefined, positions, resume };
  }

  #readSpec({ kind, sla, delivery }) {
    const isComplete = sla?.reliability >= 1 && kind !== "service";
    const hasMany = ["multi-sender", "service"].includes(kind) && (!isComplete || delivery);
    this.#outbox.isComplete = this.#inbox.isComplete = isComplete;
    this.#inbox.stopsAtEnd = this.#options.follow === false && !hasMany;
    this.#isCompleteGroup = isComplete && Boolean(hasMany);
  }

  async #run() {
    for (;;) {
      await this.#serve(this.#session);
      const session = await this.#reattach();
      if (this.#error instanceof Closed) return session.end();
      [this.#session, this.#error] = [session, undefined];
      this.#changed.notify();
    }
  }

  /** Moves frames until the connection or the attachment ends. */
  async #serve(session) {
    const outbox = this.#outbox;
    const jobs = [this.#listen(session), outbox.sendAll(session), outbox.confirmAll(session)];
    if (this.#inbox.stopsAtEnd && this.#params.as === "sink") jobs.push(this.#awaitSource(session));
    const cause = await Promise.race(jobs).catch((error) => error);
    session.end(new Interrupted("the attachment ended"));
    await Promise.allSettled(jobs);
    outbox.rewind();
    if (cause && !isTransient(cause)) throw cause;
    // It has been so for `patience`.
    if (cause?.code === "busy") this.#fail(cause);
  }

  /** Returns or throws when the attachment ends. */
  async #listen(session) {
    if (!this.#isReady) await session.call("app.report", { ready: false });
    if (["source", "replica"].includes(this.#params.as)) {
      // The stream of the lease ends with the attachment.
      for await (const _ of session.stream("lease.watch"));
      return;
    }
    this.#inbox.expectConfirmations();
    let credit = Math.max(1, this.#inbox.room());
    const params = { att: session.att, flow: 0, credit };
    const { number, result } = session.connection.start("frames.recv", params, (item) => {
      credit -= 1;
      this.#inbox.push(item);
    });
    session.connection.onRead = () => {
      this.#grant();
      this.#changed.notify();
    };
    this.#grant = (least = 0) => {
      const more = Math.max(this.#inbox.room(), least) - credit;
      if (more < CREDIT_STEP && !(more > 0 && credit === 0)) return;
      credit += more;
      session.wire.write(Kind.CREDIT, number, more);
    };
    const timer = setTimeout(() => {
      this.#inbox.reportUnconfirmed();
      this.#changed.notify();
    }, CONFIRM_MS).unref();
    await result.finally(() => clearTimeout(timer));
  }

  /** Ends a stream whose source has left in its middle, and stays away for `patience`. */
  async #awaitSource(session) {
    let hasSource = false;
    const watch = async () => {
      for await (const item of session.stream("membership.watch")) {
        if (item.as === "source") hasSource = item.state !== "gone";
        this.#changed.notify();
      }
    };
    // The end of the attachment also ends `#listen`, which knows the cause.
    watch().catch(() => {});

    const inbox = this.#inbox;
    const isStarved = () => inbox.count > 0 && !inbox.ended && !inbox.messages.length && !hasSource;
    for (;;) {
      await session.until(isStarved);
      const { count } = inbox;
      const hasMoved = () => inbox.count !== count || !isStarved();
      await session.until(hasMoved, Math.max(this.#options.patience * 1000, LISTING_MS));
      if (hasMoved()) continue;
      inbox.abandon();
      this.#changed.notify();
    }
  }

  /** Tries until it succeeds or is refused for good. Operations fail after `patience`. */
  async #reattach() {
    // The node detaches a sink that does not read, and would do so again.
    if (this.#params.as === "sink") {
      await this.#changed.until(() => this.#inbox.room() > 0 || this.#error);
    }
    const { patience } = this.#options;
    for (const began = performance.now(); ; ) {
      // Once operations fail, further attempts do not keep the process alive.
      await sleep(2 * RETRY_MS, undefined, { ref: !this.#error });
      try {
        return await this.#attach();
      } catch (error) {
        if (!isTransient(error)) throw error;
        if (error instanceof Refused && (await this.#isRetired())) throw error;
        if (performance.now() - began < patience * 1000) continue;
        this.#fail(error instanceof NodeGone ? waited(error, patience) : error);
      }
    }
  }

  /** A retired application is `unavailable` like a node that restarts, so read its spec. */
  async #isRetired() {
    let connection;
    try {
      connection = new Connection(await Wire.open(this.#options.paths));
      return Boolean((await connection.call("app.show", { app: this.app })).spec.retired);
    } catch {
      return false;
    } finally {
      connection?.close();
    }
  }

  /** Runs `use`, and again on the next session if this one ends. */
  async #withSession(use) {
    for (;;) {
      await this.#changed.until(() => this.#error || !this.#session.connection.lost);
      if (this.#error) throw this.#error;
      const session = this.#session;
      try {
        return await use(session);
      } catch (error) {
        if (!(error instanceof Interrupted) && error.code !== "unavailable") throw error;
        session.end(new Interrupted(error.message));
      }
    }
  }
}

/** Copies the data, because the caller may reuse its buffer before a message is sent again. */
function toBytes(data) {
  if (typeof data === "string" || data instanceof Uint8Array) return Buffer.from(data);
  if (data instanceof ArrayBuffer) return Buffer.from(new Uint8Array(data));
  if (!ArrayBuffer.isView(data)) throw new TypeError("a message must be a string or bytes");
  return Buffer.from(new Uint8Array(data.buffer, data.byteOffset, data.byteLength));
}

function toId(to) {
  const id = typeof to === "string" ? Buffer.from(to, "hex") : (to.id ?? to);
  if (id instanceof Uint8Array && id.length === 32) return id;
  throw new TypeError("`to` must be a member or its id of 32 bytes");
}

module.exports = { Attachment };
