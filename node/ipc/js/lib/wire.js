// The socket to the node: where it is, its frames, and the handshake.
"use strict";

const { once } = require("node:events");
const fs = require("node:fs");
const net = require("node:net");
const os = require("node:os");
const path = require("node:path");
const { version: VERSION } = require("../package.json");
const { Interrupted, NodeGone, Refused } = require("./errors.js");
const { Encoder } = require("./linked.js").loadCbor();

const Kind = { HELLO: 0, REQ: 1, RES: 2, ERR: 3, ITEM: 4, END: 5, CREDIT: 6, CANCEL: 7 };
const FRAME_BYTES_MAX = 1 << 20;
const HANDSHAKE_MS = 10_000;
const READ_BYTES = 64 << 10;

// opus-ipc has no tags, which cbor-x would use for records and byte arrays.
const cbor = new Encoder({
  useRecords: false,
  tagUint8Array: false,
  mapsAsObjects: true,
  variableMapSize: true,
});

/** Returns the sockets to try: the given one, or the user's and then the system's. */
function socketPaths(given, network) {
  const { env } = process;
  const named = given || env.OPUS_SOCKET;
  if (named) return [path.resolve(named.replace(/^unix:/, ""))];
  network ||= env.OPUS_NETWORK || "main";
  const home =
    process.platform === "darwin"
      ? `${os.homedir()}/Library/Application Support`
      : env.XDG_DATA_HOME || `${os.homedir()}/.local/share`;
  const data = env.OPUS_DATA_DIR || `${home}/opus/${network}`;
  const runtime = env.XDG_RUNTIME_DIR && `${env.XDG_RUNTIME_DIR}/opus`;
  const folders = [runtime, `${data}/run`, "/run/opus"].filter(Boolean);
  return folders.map((folder) => `${folder}/${network}.sock`);
}

/** Refuses half a surrogate pair. It has no UTF-8, so the node would close the connection. */
function checkText(value) {
  if (typeof value === "string" && /\p{Surrogate}/u.test(value)) {
    const msg = "a string has half a surrogate pair, perhaps after a cut through an emoji";
    throw new Refused({ code: "bad_request", msg });
  }
  return value;
}

/** Copies a value, with `convert` applied to its scalars. Omits undefined properties. */
function mapScalars(value, convert) {
  if (Array.isArray(value)) return value.map((item) => mapScalars(item, convert));
  if (value instanceof Uint8Array) return value;
  if (value === null || typeof value !== "object") return convert(value);
  const entries = Object.entries(value).filter(([, item]) => item !== undefined);
  return Object.fromEntries(entries.map(([key, item]) => [key, mapScalars(item, convert)]));
}

// cbor-x writes numbers above 32 bits as floats, and reads all such integers as BigInt.
const widen = (it) => (Number.isSafeInteger(it) && Math.abs(it) >= 2 ** 31 ? BigInt(it) : it);
const narrow = (it) =>
  typeof it === "bigint" && Number.isSafeInteger(Number(it)) ? Number(it) : it;

function decode(bytes) {
  const frame = cbor.decode(bytes);
  const body = frame?.[2];
  // The item of `frames.recv` is too frequent to be copied.
  if (frame?.[0] !== Kind.ITEM || !Array.isArray(body)) return mapScalars(frame, narrow);
  for (let at = 0; at < body.length; at++) body[at] = mapScalars(body[at], narrow);
  return frame;
}

/** Blocks the thread. */
function sleepSync(ms) {
  Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, ms);
}

/** Returns the major, minor and patch number as a text that sorts as they do. */
function sortable(version) {
  const numbers = version.match(/\d+/g) ?? [];
  return numbers.slice(0, 3).map((number) => number.padStart(20, "0")).join(".");
}

/** A socket that carries frames of opus-ipc/1. */
class Wire {
  /** The start of the next frame. */
  #rest = Buffer.alloc(0);
  /** The blocks since the socket last had nothing to write. */
  #written = [];
  /** Set by `block`. */
  #patienceMs;

  constructor(socket, at) {
    this.socket = socket;
    this.path = at;
    this.welcome = undefined;
    this.wake = () => {};
    const wake = () => this.wake();
    // `close` follows every error.
    socket.on("error", () => {}).on("readable", wake).on("end", wake).on("close", wake);
  }

  /** Connects to the first socket that accepts, and exchanges HELLO and WELCOME. */
  static async open(paths) {
    const causes = [];
    for (const at of paths) {
      const socket = net.connect({ path: at, allowHalfOpen: true });
      try {
        await once(socket, "connect");
      } catch (error) {
        causes.push(`${at} (${error.code})`);
        continue;
      }
      return new Wire(socket, at).#greet();
    }
    const help = "start one with `opus-node run`, or set OPUS_SOCKET";
    throw new NodeGone(`no node at ${causes.join(", ")}; ${help}`);
  }

  async #greet() {
    const app = path.basename(process.argv[1] || "node").replace(/[^ -~]/g, "?").slice(0, 64);
    this.write(Kind.HELLO, { proto: "opus-ipc", v: [1], app });
    const timer = setTimeout(() => this.close(), HANDSHAKE_MS);
    const frame = await this.read().catch(() => undefined);
    clearTimeout(timer);
    if (frame?.[0] === Kind.HELLO) {
      this.welcome = frame[1];
      this.#checkVersion();
      return this;
    }
    this.close();
    if (frame?.[0] === Kind.ERR) throw new Refused(frame[2]);
    throw new NodeGone(`${this.path} does not answer as an Opus node`);
  }

  /** The oldest node that this client works with is the one that it was released with. */
  #checkVersion() {
    const { version } = this.welcome;
    if (sortable(version) >= sortable(VERSION)) return;
    this.close();
    const msg = `the node runs version ${version}, and this program needs ${VERSION} or later`;
    const help = "restart the node, after upgrading opus-node if necessary";
    throw new Refused({ code: "version", msg, help });
  }

  write(...frame) {
    const item = cbor.encode(mapScalars(frame, (value) => widen(checkText(value))));
    if (item.length > FRAME_BYTES_MAX) {
      const msg = `the request has ${item.length} bytes; the limit is 1 MiB`;
      throw new Refused({ code: "too_large", msg });
    }
    if (!this.socket.writable) return;
    if (this.#patienceMs) return this.#writeSync(block(item));
    this.#written.push(block(item));
    this.socket.write(this.#written.at(-1), () => {
      if (this.socket.writableLength === 0) this.#written = [];
    });
  }

  /** Makes `write` and `take` wait for the socket, because the event loop has ended. */
  block(patienceMs) {
    const { socket } = this;
    this.#patienceMs = Math.max(patienceMs, HANDSHAKE_MS);
    // Node.js has no public way to the descriptor, or to the bytes that the kernel has taken.
    const { bytesWritten, writeQueueSize } = socket._handle;
    const unsent = socket.bytesWritten - bytesWritten + writeQueueSize;
    if (unsent > 0) this.#writeSync(Buffer.concat(this.#written).subarray(-unsent));
  }

  /** Calls `onFrame` for each frame that has arrived. Returns whether any bytes have. */
  take(onFrame) {
    const chunk = this.socket.read() ?? (this.#patienceMs && this.#readSync());
    if (!chunk) {
      if (this.socket.readableEnded || this.socket.destroyed) throw this.#lost();
      return false;
    }
    const bytes = this.#rest.length > 0 ? Buffer.concat([this.#rest, chunk]) : chunk;
    let at = 0;
    while (at + 4 <= bytes.length) {
      const length = bytes.readUInt32BE(at);
      if (length === 0 || length > FRAME_BYTES_MAX) throw this.#invalid();
      if (at + 4 + length > bytes.length) break;
      const frame = decode(bytes.subarray(at + 4, (at += 4 + length)));
      if (!Array.isArray(frame)) throw this.#invalid();
      onFrame(frame);
    }
    this.#rest = bytes.subarray(at);
    return true;
  }

  #readSync() {
    const chunk = Buffer.allocUnsafe(READ_BYTES);
    const length = this.#whenReady((fd) => fs.readSync(fd, chunk));
    if (length === 0) throw this.#lost();
    return chunk.subarray(0, length);
  }

  #writeSync(bytes) {
    for (let at = 0; at < bytes.length; ) {
      at += this.#whenReady((fd) => fs.writeSync(fd, bytes, at));
    }
  }

  #whenReady(transfer) {
    for (const began = performance.now(); ; sleepSync(1)) {
      try {
        return transfer(this.socket._handle.fd);
      } catch (error) {
        const isLate = performance.now() - began > this.#patienceMs;
        if (error.code !== "EAGAIN" || isLate) throw this.#lost();
      }
    }
  }

  #lost() {
    return new Interrupted(`lost the connection to the node at ${this.path}`);
  }

  #invalid() {
    return new Interrupted(`${this.path} sent an invalid frame`);
  }

  /** Waits for one frame, and reads nothing beyond it. */
  async read() {
    const length = (await this.bytes(4)).readUInt32BE();
    if (length > 0 && length <= FRAME_BYTES_MAX) {
      const frame = decode(await this.bytes(length));
      if (Array.isArray(frame)) return frame;
    }
    throw this.#invalid();
  }

  /** Reads exactly `length` bytes. */
  async bytes(length) {
    for (;;) {
      const bytes = this.socket.read(length);
      if (bytes?.length === length) return bytes;
      if (bytes || this.socket.readableEnded || this.socket.destroyed) throw this.#lost();
      await new Promise((resolve) => (this.wake = resolve));
    }
  }

  close() {
    this.socket.destroy();
  }
}

/** Puts the length before `bytes`, as frames and the blocks of a tunnel have it. */
function block(bytes) {
  const whole = Buffer.allocUnsafe(4 + bytes.length);
  whole.writeUInt32BE(bytes.length);
  whole.set(bytes, 4);
  return whole;
}

module.exports = { Kind, Wire, block, sleepSync, socketPaths };
