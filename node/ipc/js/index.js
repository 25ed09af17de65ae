// Client for a local Opus node. index.d.ts documents the interface.
"use strict";

const { Attachment } = require("./lib/attachment.js");
const { Connection, Stream, patiently } = require("./lib/connection.js");
const { OpusError, Refused, NodeGone, Interrupted, Closed } = require("./lib/errors.js");
const { Store, known } = require("./lib/state.js");
const { openTunnel } = require("./lib/tunnel.js");
const { Wire, socketPaths } = require("./lib/wire.js");

const STREAMS = [
  "app.logs",
  "frames.recv",
  "lease.watch",
  "market.watch",
  "membership.watch",
  "node.events",
  "route.watch",
];
// For `await using`; older versions of Node.js lack the symbol.
const DISPOSE = Symbol.asyncDispose ?? Symbol.for("nodejs.asyncDispose");

async function connect(socket, options = {}) {
  if (socket && typeof socket === "object") [socket, options] = [socket.socket, socket];
  return new Node(await Wire.open(socketPaths(socket, options.network)), options.patience ?? 120);
}

class Node {
  #paths;
  #patience;
  #connection;
  #connecting;
  /** Attachments and tunnels. */
  #open = new Set();
  #isClosed = false;

  constructor(wire, patience) {
    [this.#paths, this.#patience] = [[wire.path], patience];
    this.#connection = new Connection(wire);
  }

  get features() {
    return [...this.#connection.wire.welcome.features];
  }

  publish(app, options = {}) {
    return this.#attach({ app, as: "source", standby: options.standby }, options, [sending]);
  }

  subscribe(app, options = {}) {
    return iterable(this.#attach({ app, as: "sink", last: options.last }, options, [receiving]));
  }

  join(app, options = {}) {
    const params = { app, as: "peer", name: options.name, last: options.last };
    return iterable(this.#attach(params, options, [sending, receiving]));
  }

  async serve(app, ports, options = {}) {
    const { capacity, url } = options;
    const params = { app, as: "replica", ports: [ports].flat().map(toPort), capacity, url };
    return this.#attach(params, options, [serving]);
  }

  dial(app, port, { permit } = {}) {
    return patiently(this.#patience, async () => {
      const wire = await this.#openWire();
      let tunnel;
      try {
        tunnel = await openTunnel(wire, app, port, toPermit(permit));
      } finally {
        if (!tunnel) wire.close();
      }
      this.#open.add(tunnel);
      tunnel.done.then(() => this.#open.delete(tunnel));
      return tunnel.socket;
    });
  }

  state(app, options) {
    const { bucket, permit } = known(options, ["bucket", "permit"]);
    const call = async (method, params) => {
      if (this.#connection.lost) await this.#reconnect();
      return this.#connection.call(method, params);
    };
    return new Store(call, { app, bucket, permit: toPermit(permit) });
  }

  async call(method, params = {}) {
    if (this.#connection.lost) await this.#reconnect();
    if (STREAMS.includes(method)) return new Stream(this.#connection, method, params);
    return this.#connection.call(method, params);
  }

  async close() {
    this.#isClosed = true;
    const results = await Promise.allSettled([...this.#open].map((it) => it.close()));
    this.#connection.close();
    for (const { reason } of results) if (reason) throw reason;
  }

  [DISPOSE]() {
    return this.close();
  }

  #check() {
    if (this.#isClosed) throw new Closed("the connection to the node is closed");
  }

  #reconnect() {
    this.#connecting ??= patiently(this.#patience, () => this.#openWire())
      .then((wire) => (this.#connection = new Connection(wire)))
      .finally(() => (this.#connecting = undefined));
    return this.#connecting;
  }

  async #openWire() {
    this.#check();
    return Wire.open(this.#paths);
  }

  async #attach(params, { permit, follow, patience = this.#patience }, abilities) {
    this.#check();
    const options = { paths: this.#paths, patience, follow };
    const attachment = new Attachment({ ...params, permit: toPermit(permit) }, options);
    this.#open.add(attachment);
    attachment.onClose = () => this.#open.delete(attachment);
    await attachment.open().catch((error) => {
      attachment.onClose();
      throw error;
    });
    return Object.assign(attached(attachment), ...abilities.map((it) => it(attachment)));
  }
}

const attached = (attachment) => ({
  app: attachment.app,
  get id() {
    return attachment.id;
  },
  members: async () => (await attachment.membership(0)).members,
  sinks: async (atLeast = 0) => (await attachment.membership(atLeast)).sinks,
  close: () => attachment.close(),
  [DISPOSE]: () => attachment.close(),
});

const sending = (attachment) => ({
  send: (data, options) => attachment.send(data, options),
  flush: () => attachment.flush(),
});

const receiving = (attachment) => ({
  recv: (options) => attachment.recv(options),
  async *[Symbol.asyncIterator]() {
    for (let frame; (frame = await attachment.recv()); ) yield frame;
  },
});

const serving = (attachment) => ({
  setReady: (ready) => attachment.setReady(ready),
  wait: () => attachment.wait(),
});

/** Lets `for await` take the promise itself. The end of such a loop closes the attachment. */
function iterable(opening) {
  return Object.assign(opening, {
    async *[Symbol.asyncIterator]() {
      const frames = await opening;
      try {
        yield* frames;
      } finally {
        await frames.close();
      }
    },
  });
}

function toPermit(permit) {
  if (typeof permit !== "string") return permit;
  if (/^([0-9a-f]{2})+$/i.test(permit.trim())) return Buffer.from(permit.trim(), "hex");
  return Buffer.from(permit); // The node finds the permit in pasted text.
}

function toPort(text) {
  const [, requested, port, proto = "tcp"] = /^(?:(\d+):)?(\d+)(?:\/(tcp|udp))?$/.exec(text) ?? [];
  if (!port) throw new TypeError(`${text} is not a port such as 8080, "80:8080" or "53/udp"`);
  const as = requested && requested !== port ? Number(requested) : undefined;
  return { proto, port: Number(port), as };
}

module.exports = { connect, OpusError, Refused, NodeGone, Interrupted, Closed };
