// The socket to the node: where it is, its frames, and the handshake.
"use strict";

const { once } = require("node:events");
const net = require("node:net");
const os = require("node:os");
const path = require("node:path");
const { version: VERSION } = require("../package.json");
const { Interrupted, NodeGone, Refused } = require("./errors.js");
const { Encoder } = require("./linked.js").loadCbor();

const Kind = { HELLO: 0, REQ: 1, RES: 2, ERR: 3, ITEM: 4, END: 5, CREDIT: 6, CANCEL: 7 };
const FRAME_BYTES_MAX = 1 << 20;
const HANDSHAKE_MS = 10_000;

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

/** Returns the major, minor and patch number as a text that sorts as they do. */
function sortable(version) {
  const numbers = version.match(/\d+/g) ?? [];
  return numbers.slice(0, 3).map((number) => number.padStart(20, "0")).join(".");
}

/** A socket that carries frames of opus-ipc/1. */
class Wire {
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
    if (this.socket.writable) this.socket.write(block(item));
  }

  async read() {
    const length = (await this.bytes(4)).readUInt32BE();
    if (length > 0 && length <= FRAME_BYTES_MAX) {
      const frame = mapScalars(cbor.decode(await this.bytes(length)), narrow);
      if (Array.isArray(frame)) return frame;
    }
    throw new Interrupted(`${this.path} sent an invalid frame`);
  }

  /** Reads exactly `length` bytes. */
  async bytes(length) {
    for (;;) {
      const bytes = this.socket.read(length);
      if (bytes?.length === length) return bytes;
      if (bytes || this.socket.readableEnded || this.socket.destroyed) {
        throw new Interrupted(`lost the connection to the node at ${this.path}`);
      }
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

module.exports = { Kind, Wire, block, socketPaths };
