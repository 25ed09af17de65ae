// An application's replicated store; index.d.ts describes it.
"use strict";

const { Refused } = require("./errors.js");

/** @import { Change, Committed, Entry, ReadOptions, StoreView, Value } from "../index.js" */
/** @typedef {{ ifRev?: number }} Condition */

const CALL_KEYS_MAX = 128;

class Store {
  #call;
  #params;

  /**
   * @param {(method: string, params: object) => Promise<any>} call Never repeats a call.
   * @param {{ app: string, bucket?: string, permit?: Uint8Array }} params
   */
  constructor(call, params) {
    this.#call = call;
    this.#params = params;
  }

  /**
   * @param {string} key
   * @param {ReadOptions} [options]
   */
  async get(key, options) {
    return (await this.getMany([key], options))[0];
  }

  /**
   * @param {Iterable<string>} keys
   * @param {ReadOptions} [options]
   * @returns {Promise<(Entry | undefined)[]>}
   */
  async getMany(keys, options) {
    const { local } = known(options, ["local"]);
    if (typeof keys === "string") throw new TypeError("getMany takes several keys, and get one");
    const params = { keys: limited([...keys], "keys"), local };

    /** @type {{ values: (Entry | null)[] }} */
    const { values } = await this.#request("state.get", params);
    return values.map((entry) => entry ?? undefined);
  }

  /**
   * @param {string} [prefix]
   * @param {ReadOptions & { after?: string }} [options]
   */
  async list(prefix, options) {
    const pages = await Array.fromAsync(this.#pages(prefix, false, options));
    return pages.flatMap((page) => page.keys);
  }

  /**
   * @param {string} [prefix]
   * @param {ReadOptions & { after?: string }} [options]
   * @returns {AsyncGenerator<[string, Entry]>}
   */
  async *entries(prefix, options) {
    for await (const { keys, values } of this.#pages(prefix, true, options)) {
      for (const [index, key] of keys.entries()) yield [key, values[index]];
    }
  }

  /**
   * @param {Iterable<Change>} changes
   * @param {{ ifRev?: Record<string, number> | Map<string, number> }} [options]
   * @returns {Promise<Committed>}
   */
  async commit(changes, options) {
    const conditions = toConditions(known(options, ["ifRev"]).ifRev);
    return this.#request("state.commit", {
      if: limited(conditions, "conditions"),
      ops: limited(Array.from(changes, toOp), "operations"),
    });
  }

  /**
   * @param {string} key
   * @param {Value} value
   * @param {Condition} [options]
   */
  async set(key, value, options) {
    return (await this.#change(["set", key, value], options)).rev;
  }

  /**
   * @param {string} key
   * @param {Condition} [options]
   */
  async delete(key, options) {
    await this.#change(["delete", key], options);
  }

  /** @param {string} prefix */
  async deletePrefix(prefix) {
    await this.commit([["delete_prefix", prefix]]);
  }

  /**
   * @param {string} key
   * @param {number | bigint} [amount]
   * @param {Condition} [options]
   */
  async add(key, amount = 1, options) {
    return (await this.#change(["add", key, amount], options)).sums[0];
  }

  /** @returns {Promise<StoreView>} */
  show() {
    return this.#request("state.show", { bucket: undefined });
  }

  /**
   * @param {string | undefined} prefix
   * @param {boolean} values
   * @param {ReadOptions & { after?: string }} [options]
   * @returns {AsyncGenerator<{ keys: string[], values: Entry[] }>}
   */
  async *#pages(prefix, values, options) {
    const { after, local } = known(options, ["after", "local"]);
    if (![prefix, after].every((key) => key === undefined || typeof key === "string")) {
      throw new TypeError("a key is text");
    }
    for (let cursor = Buffer.alloc(0); cursor; ) {
      const page = await this.#request("state.list", { prefix, after, local, values, cursor });
      yield page;
      cursor = page.next;
    }
  }

  /**
   * @param {Change} change
   * @param {Condition} [options]
   */
  #change(change, options) {
    const { ifRev } = known(options, ["ifRev"]);
    return this.commit([change], { ifRev: ifRev === undefined ? {} : { [change[1]]: ifRev } });
  }

  /**
   * @param {string} method
   * @param {object} params
   */
  #request(method, params) {
    return this.#call(method, { ...this.#params, ...params });
  }
}

/**
 * Returns `options`. A misspelt one would be dropped, and a condition with it.
 * @template {object} T
 * @param {T | undefined} options
 * @param {string[]} names
 * @returns {Partial<T>}
 */
function known(options, names) {
  if (options === undefined) return {};
  if (!isRecord(options) || Object.keys(options).some((name) => !names.includes(name))) {
    throw new TypeError(`the options are an object with ${names.join(" or ")}, and nothing else`);
  }
  return options;
}

/** @param {unknown} value */
function isRecord(value) {
  return Object.prototype.toString.call(value) === "[object Object]";
}

/** @param {Record<string, number> | Map<string, number>} [ifRev] */
function toConditions(ifRev = {}) {
  const conditions = ifRev instanceof Map ? [...ifRev] : isRecord(ifRev) && Object.entries(ifRev);
  const isRev = (/** @type {number | bigint} */ rev) =>
    rev >= 0 && (typeof rev === "bigint" ? rev < 2n ** 64n : Number.isSafeInteger(rev));
  if (!conditions || !conditions.every(([key, rev]) => typeof key === "string" && isRev(rev))) {
    throw new TypeError("ifRev is a revision, and in commit an object of keys and revisions");
  }
  return conditions;
}

/** @param {Change} change */
function toOp(change) {
  if (typeof change[1] !== "string") throw new TypeError("a key is text");
  if (change[0] === "set" && change.length === 3) {
    return { op: "set", key: change[1], value: toBytes(change[2]) };
  }
  if (["delete", "delete_prefix"].includes(change[0]) && change.length === 2) {
    return { op: change[0], key: change[1] };
  }
  if (change[0] === "add" && change.length === 3) {
    return { op: "add", key: change[1], value: toAmount(change[2]) };
  }
  throw new TypeError('a change is ["set", key, value], ["delete", key] or ["add", key, amount]');
}

/** @param {Value} value */
function toBytes(value) {
  if (typeof value === "string") return Buffer.from(value);
  if (value instanceof ArrayBuffer) return Buffer.from(value);
  if (!ArrayBuffer.isView(value)) throw new TypeError("a value is bytes or text");
  return Buffer.from(value.buffer, value.byteOffset, value.byteLength);
}

/**
 * Beyond 64 bits, a bigint gets a tag in CBOR, at which the node would close the connection.
 * @param {number | bigint} amount
 */
function toAmount(amount) {
  if (Number.isSafeInteger(amount)) return amount;
  if (typeof amount === "bigint" && BigInt.asIntN(64, amount) === amount) return amount;
  throw refusal("bad_request", "add takes a signed integer of 64 bits", "from 2^53, use a bigint");
}

/**
 * The node checks this too, but it closes the connection at a very long list.
 * @template T
 * @param {T[]} items
 * @param {string} what
 */
function limited(items, what) {
  if (items.length <= CALL_KEYS_MAX) return items;
  const msg = `the call has ${items.length} ${what}; the limit is ${CALL_KEYS_MAX}`;
  throw refusal("too_large", msg, "split it into several calls");
}

/**
 * @param {string} code
 * @param {string} msg
 * @param {string} help
 */
function refusal(code, msg, help) {
  return new Refused({ code, msg, help, retry_ms: undefined });
}

module.exports = { Store, known };
