// The errors of this package; index.d.ts describes them.
"use strict";

class OpusError extends Error {
  get name() {
    return this.constructor.name;
  }
}

/** Released nodes state a cause only in their text. */
function releasedCause(msg) {
  if (msg.includes(" is retired")) return "retired";
  return msg.includes("attachment ended") ? "ended" : undefined;
}

class Refused extends OpusError {
  constructor({ code, msg = "", help, retry_ms: retryMs, cause = releasedCause(msg) }) {
    super(`${code}: ${msg}${help ? ` (help: ${help})` : ""}`);
    Object.assign(this, { code, msg, help, retryMs, cause });
  }
}

class NodeGone extends OpusError {}
class Interrupted extends NodeGone {}
class Closed extends OpusError {}

module.exports = { OpusError, Refused, NodeGone, Interrupted, Closed };
