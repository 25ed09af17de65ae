// The errors of this package; index.d.ts describes them.
"use strict";

class OpusError extends Error {
  get name() {
    return this.constructor.name;
  }
}

class Refused extends OpusError {
  constructor({ code, msg = "", help, retry_ms: retryMs }) {
    super(`${code}: ${msg}${help ? ` (help: ${help})` : ""}`);
    Object.assign(this, { code, msg, help, retryMs });
  }
}

class NodeGone extends OpusError {}
class Interrupted extends NodeGone {}
class Closed extends OpusError {}

module.exports = { OpusError, Refused, NodeGone, Interrupted, Closed };
