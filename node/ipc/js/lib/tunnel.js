// Sockets that lead to a replica.
//
// A tunnel carries blocks, and programs expect a `net.Socket`. So the program gets one end of a TCP
// connection on loopback, and this module copies between the other end and the tunnel.
"use strict";

const { on, once } = require("node:events");
const net = require("node:net");
const { Refused } = require("./errors.js");
const { Kind, block } = require("./wire.js");

const CHUNK_BYTES = 64 << 10;
// Time for written bytes to leave when the program closes its node.
const LINGER_MS = 2000;

/** Turns a fresh connection into a tunnel. Returns the program's `socket`, `done` and `close`. */
async function openTunnel(wire, app, port, permit) {
  await request(wire, "tunnel.open", { app, port, permit });
  const [socket, near] = await socketPair();
  const cut = () => {
    wire.close();
    if (near.destroyed) return;
    // Node.js has resets since 18.3.
    if (near.resetAndDestroy && !near.writableEnded) near.resetAndDestroy();
    else near.destroy();
  };
  near.on("error", cut).on("data", (data) => {
    if (wire.socket.writable && !wire.socket.write(block(data))) near.pause();
  });
  wire.socket.on("drain", () => near.resume());
  const up = new Promise((resolve) => {
    near.on("end", () => wire.socket.write(block([]), resolve));
    wire.socket.on("close", resolve);
  });
  const down = copyDown(wire, near).catch(cut);
  const done = Promise.all([up, down]).then(() => (wire.close(), near.destroy()));
  const close = async () => {
    // The program asked for this, so a reset must not crash it as an unhandled error.
    socket.on("error", () => {});
    const timer = setTimeout(cut, LINGER_MS);
    await up;
    cut();
    clearTimeout(timer);
  };
  return { socket, done, close };
}

async function copyDown(wire, near) {
  const written = (resolve, reject) => (error) => (error ? reject(error) : resolve());
  for (let left; (left = (await wire.bytes(4)).readUInt32BE()) > 0; ) {
    for (; left > 0; left -= CHUNK_BYTES) {
      const data = await wire.bytes(Math.min(left, CHUNK_BYTES));
      await new Promise((...settle) => near.write(data, written(...settle)));
    }
  }
  await new Promise((...settle) => near.end(written(...settle)));
}

/** Makes the only call of a connection, without reading beyond its reply. */
async function request(wire, method, params) {
  wire.write(Kind.REQ, 1, method, params);
  for (;;) {
    const [kind, , body] = await wire.read();
    if (kind === Kind.RES) return body;
    if (kind === Kind.ERR) throw new Refused(body);
  }
}

async function socketPair() {
  const server = net.createServer({ allowHalfOpen: true, noDelay: true });
  try {
    await once(server.listen({ host: "127.0.0.1", port: 0, exclusive: true }), "listening");
    const accepted = on(server, "connection");
    const far = net.connect({ host: "127.0.0.1", port: server.address().port, noDelay: true });
    await once(far, "connect");
    for await (const [near] of accepted) {
      // Another local program may have connected first.
      const isOurs = near.remotePort === far.localPort && near.remoteAddress === far.localAddress;
      if (isOurs) return [far, near];
      near.destroy();
    }
  } finally {
    server.close();
  }
}

module.exports = { openTunnel };
