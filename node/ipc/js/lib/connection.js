// Concurrent calls and streams on one wire, and ways to wait.
"use strict";

const { setTimeout: sleep } = require("node:timers/promises");
const { Closed, Interrupted, NodeGone, Refused } = require("./errors.js");
const { Kind } = require("./wire.js");

const RETRY_MS = 100;
// Wait for an unknown application, whose spec may still be on its way to this node.
const LOOKUP_MS = 6000;

const waited = (error, patience) => new NodeGone(`${error.message} (waited ${patience} s)`);

/** Repeats `attempt` while the node restarts, or while it expects to know more soon. */
async function patiently(patience, attempt) {
  let goneAt, refusedAt;
  for (; ; await sleep(RETRY_MS)) {
    try {
      return await attempt();
    } catch (error) {
      const now = performance.now();
      if (error instanceof NodeGone) {
        [goneAt, refusedAt] = [goneAt ?? now, undefined];
        if (now - goneAt >= patience * 1000) throw waited(error, patience);
      } else {
        [goneAt, refusedAt] = [undefined, refusedAt ?? now];
        const isPending = ["not_found", "unavailable"].includes(error.code) && error.retryMs >= 0;
        if (!isPending || now - refusedAt >= LOOKUP_MS) throw error;
      }
    }
  }
}

/** Wakes the functions that wait for a condition. */
class Signal {
  #waiters = [];

  notify() {
    if (this.#waiters.length === 0) return;
    for (const resolve of this.#waiters.splice(0)) resolve();
  }

  /** Waits until `condition` holds. Returns false after `ms`. */
  async until(condition, ms = Infinity) {
    let isLate = false;
    const expire = () => ((isLate = true), this.notify());
    const timer = ms === Infinity || condition() ? undefined : setTimeout(expire, ms);
    while (!condition() && !isLate) await new Promise((resolve) => this.#waiters.push(resolve));
    clearTimeout(timer);
    return Boolean(condition());
  }
}

/** Concurrent calls on one wire. It keeps the process alive only while a call is open. */
class Connection {
  #number = 0;
  #calls = new Map();

  constructor(wire) {
    this.wire = wire;
    this.lost = undefined;
    /** Called after the items of each read. */
    this.onRead = () => {};
    wire.socket.unref();
    wire.wake = () => {
      while (this.read());
    };
    wire.wake();
  }

  /** Sends a request, and returns its number. `call` has `resolve`, `reject` and `onItem`. */
  begin(method, params, call) {
    if (this.lost) throw this.lost;
    const number = ++this.#number;
    this.wire.write(Kind.REQ, number, method, params);
    this.wire.socket.ref();
    this.#calls.set(number, call);
    return number;
  }

  /** Sends a request. Returns its number and the promise of its result. */
  start(method, params, onItem) {
    const { promise: result, resolve, reject } = Promise.withResolvers();
    return { number: this.begin(method, params, { resolve, reject, onItem }), result };
  }

  async call(method, params) {
    return this.start(method, params).result;
  }

  cancel(number) {
    if (!this.#calls.has(number)) return;
    this.#take(number).resolve();
    this.wire.write(Kind.CANCEL, number);
  }

  /** Fails all calls with `why`. */
  close(why = new Closed("the connection was closed")) {
    this.lost ??= why;
    this.wire.close();
    for (const number of this.#calls.keys()) this.#take(number).reject(this.lost);
  }

  #take(number) {
    const call = this.#calls.get(number);
    this.#calls.delete(number);
    if (this.#calls.size === 0) this.wire.socket.unref();
    return call;
  }

  /** Handles the frames that have arrived. Returns whether more may have. */
  read() {
    try {
      if (this.lost || !this.wire.take((frame) => this.#onFrame(frame))) return false;
      this.onRead();
      return true;
    } catch (error) {
      this.close(error);
      return false;
    }
  }

  #onFrame([kind, number, body]) {
    if (kind === Kind.ERR && number === 0) {
      throw new Interrupted(`the node closed the connection: ${new Refused(body).message}`);
    }
    const call = this.#calls.get(number);
    if (!call) return;
    if (kind === Kind.ITEM && call.onItem) call.onItem(body);
    else if (kind === Kind.ITEM) this.cancel(number);
    else if (kind === Kind.ERR || (kind === Kind.END && body.code)) {
      this.#take(number).reject(new Refused(body));
    } else this.#take(number).resolve(body);
  }
}

/** The items of a streaming method. It ends with its connection, and is not reopened. */
class Stream {
  #connection;
  #number;
  #items = [];
  #changed = new Signal();
  #end;

  constructor(connection, method, params) {
    const { number, result } = connection.start(method, params, (item) => {
      this.#items.push(item);
      this.#changed.notify();
    });
    [this.#connection, this.#number] = [connection, number];
    const end = (error) => ((this.#end = { error }), this.#changed.notify());
    result.then(() => end(), end);
  }

  async *[Symbol.asyncIterator]() {
    try {
      while (await this.#changed.until(() => this.#items.length > 0 || this.#end)) {
        if (this.#items.length === 0) break;
        this.#connection.wire.write(Kind.CREDIT, this.#number, 1);
        yield this.#items.shift();
      }
      if (this.#end.error) throw this.#end.error;
    } finally {
      this.close();
    }
  }

  close() {
    this.#items = [];
    this.#connection.cancel(this.#number);
  }
}

module.exports = { Connection, LOOKUP_MS, RETRY_MS, Signal, Stream, patiently, waited };
