/// <reference types="node" />
import type { Socket } from "node:net";

/**
 * Connects to the node at `socket`, at `OPUS_SOCKET`, or to the user's or the system's.
 * Rejects with {@link NodeGone} if none is running.
 */
export function connect(socket?: string, options?: ConnectOptions): Promise<Node>;
export function connect(options: ConnectOptions & { socket?: string }): Promise<Node>;

export interface ConnectOptions {
  /** Seconds that operations wait for a node that restarts. Default: 120. */
  patience?: number;
  /** Selects the default socket. Default: `OPUS_NETWORK`, or `main`. */
  network?: string;
}

export interface AttachOptions {
  /** The owner's permit, as bytes or as the text that `opus-node app permit` prints. */
  permit?: Uint8Array | string;
  /** Replaces the node's `patience`, in seconds. */
  patience?: number;
}

export interface ServeOptions extends AttachOptions {
  /** The size relative to the other replicas, a whole number such as the upload in bit/s. */
  capacity?: number;
  /** The server's public URL. */
  url?: string;
}

export interface PublishOptions extends AttachOptions {
  /** Waits until the application has no source. */
  standby?: boolean;
}

export interface SubscribeOptions extends AttachOptions {
  /** Starts with up to this many kept frames. */
  last?: number;
  /** If false, the loop ends with the source. By default, it waits for the next one. */
  follow?: boolean;
}

export interface JoinOptions extends AttachOptions {
  /** The name that other members see. */
  name?: string;
  /** Starts with up to this many kept frames. */
  last?: number;
}

/** `8080`, `"80:8080"` for clients that request port 80, or `"53/udp"`. */
export type Port = number | string;

/** Await it, or loop over it; the end of such a loop closes the attachment. */
export type Opening<T> = Promise<T> & AsyncIterable<Frame>;

/** The methods of opus-ipc that return many items. */
export type StreamMethod =
  | "app.logs"
  | "frames.recv"
  | "lease.watch"
  | "market.watch"
  | "membership.watch"
  | "node.events"
  | "route.watch";

/** A connection to a node. What is opened through it keeps the process alive until closed. */
export interface Node extends AsyncDisposable {
  /** The additions to opus-ipc/1 that the node supports. */
  readonly features: string[];
  /** Becomes the source of `app`. */
  publish(app: string, options?: PublishOptions): Promise<Publisher>;
  /** Receives from `app`. */
  subscribe(app: string, options?: SubscribeOptions): Opening<Subscriber>;
  /** Joins a group, to send and receive. */
  join(app: string, options?: JoinOptions): Opening<Peer>;
  /** Makes a server on this machine a replica of `app`, until closed. */
  serve(app: string, ports: Port | Port[], options?: ServeOptions): Promise<Replica>;
  /** Returns a TCP socket that leads to a replica. If the replica dies, the socket is reset. */
  dial(app: string, port?: number, options?: { permit?: Uint8Array | string }): Promise<Socket>;
  /** Returns a bucket of the replicated store of `app`. Only its methods ask the node. */
  state(app: string, options?: { bucket?: string; permit?: Uint8Array | string }): Store;
  /**
   * Calls any method of opus-ipc. Waits for a node that restarts, but never repeats a call: a lost
   * one rejects with {@link Interrupted}.
   */
  call<T = any>(method: StreamMethod, params?: object): Promise<Stream<T>>;
  call<T = any>(method: string, params?: object): Promise<T>;
  /** Flushes and closes all that was opened, and then the connection. */
  close(): Promise<void>;
}

/** A program's place in an application, which survives restarts of the node. */
export interface Attachment extends AsyncDisposable {
  /** The application's full name, `name.owner`. */
  readonly app: string;
  /** This program's id. It may change when the node restarts. */
  readonly id: Buffer;
  /** Returns the programs that may send, this one included; at a source, its sinks too. */
  members(): Promise<Member[]>;
  /** Returns the number of nodes that only receive, once there are `atLeast` that many. */
  sinks(atLeast?: number): Promise<number>;
  /** Flushes, ends a publisher's stream, and leaves the application. */
  close(): Promise<void>;
}

export interface Publisher extends Attachment {
  /**
   * Sends a message of up to 1 MiB to all receivers, or only `to` one member. Text is sent as
   * UTF-8. Messages leave in call order. Resolves when the message is in the outbox; its errors
   * come at a later call. Waits while the outbox is full or the node restarts, and for the reply if
   * `to` is set.
   */
  send(
    data: string | ArrayBuffer | ArrayBufferView,
    options?: { to?: Member | Uint8Array | string },
  ): Promise<void>;
  /**
   * Waits until all receivers of a complete application have the messages sent so far. Rejects with
   * the code `slow_consumer` if one was left behind since the last flush.
   */
  flush(): Promise<void>;
}

export interface Subscriber extends Attachment, AsyncIterable<Frame> {
  /** Returns the next message; undefined at the end. `TimeoutError` after `timeout` seconds. */
  recv(options?: { timeout?: number }): Promise<Frame | undefined>;
}

/** A member of a group. A timed group echoes its own messages. */
export interface Peer extends Publisher, Subscriber {}

export interface Replica extends Attachment {
  /** Stops or resumes the arrival of new clients. Connected clients stay. */
  setReady(ready: boolean): Promise<void>;
  /** Waits until the replica is closed. Rejects if the node is gone or has ended it. */
  wait(): Promise<void>;
}

/**
 * One bucket of an application's store. No call is ever repeated. A commit that rejects with
 * {@link Interrupted}, or with the code `deadline`, may still take effect, at most once.
 */
export interface Store {
  /** Returns a value; undefined if the key is absent. */
  get(key: string, options?: ReadOptions): Promise<Entry | undefined>;
  /** Reads up to 128 keys at one revision. */
  getMany(keys: Iterable<string>, options?: ReadOptions): Promise<(Entry | undefined)[]>;
  /** Returns the keys that begin with `prefix`, in order, and at one revision. */
  list(prefix?: string, options?: ReadOptions & { after?: string }): Promise<string[]>;
  /** Like `list`, with the values. It holds one page in memory, and ends after a pause of 60 s. */
  entries(
    prefix?: string,
    options?: ReadOptions & { after?: string },
  ): AsyncGenerator<[key: string, entry: Entry]>;
  /**
   * Applies up to 128 changes, or none. Each key of `ifRev` must have that revision, where 0 means
   * absent. Otherwise this rejects with the code `exists`.
   */
  commit(
    changes: Iterable<Change>,
    options?: { ifRev?: Record<string, number> | Map<string, number> },
  ): Promise<Committed>;
  /** Stores a value, and returns the key's new revision. */
  set(key: string, value: Value, options?: { ifRev?: number }): Promise<number>;
  /** Removes a key, if it exists. */
  delete(key: string, options?: { ifRev?: number }): Promise<void>;
  /** Removes all keys that begin with `prefix`, at once. */
  deletePrefix(prefix: string): Promise<void>;
  /** Adds `amount`, or 1, to a counter of decimal text. Returns the sum; a bigint from 2^53. */
  add(
    key: string,
    amount?: number | bigint,
    options?: { ifRev?: number },
  ): Promise<number | bigint>;
  /** Returns the size and the hosts of the whole store. */
  show(): Promise<StoreView>;
}

export interface ReadOptions {
  /** Reads this host's copy, however old. */
  local?: boolean;
}

/** Bytes, or text that is stored as UTF-8. */
export type Value = string | ArrayBuffer | ArrayBufferView;

/** One operation of a commit. */
export type Change =
  | readonly [op: "set", key: string, value: Value]
  | readonly [op: "delete" | "delete_prefix", key: string]
  | readonly [op: "add", key: string, amount: number | bigint];

/** A stored value. */
export interface Entry {
  value: Buffer;
  /** The revision of its last change, for a condition. */
  rev: number;
}

export interface Committed {
  /** The revision of the changed keys. */
  rev: number;
  /** The result of each `add`; a bigint from 2^53. */
  sums: (number | bigint)[];
}

/** The result of `state.show`, with the names of opus-ipc. */
export interface StoreView {
  /** Starts at 1, and rises with each restore. */
  generation: number;
  rev: number;
  keys: number;
  /** Bytes that count for the quota, `bytes_max`. */
  bytes: number;
  bytes_max: number;
  /** Maximum age of a read. Undefined means any. */
  staleness_ms?: number;
  hosts: StoreHost[];
}

export interface StoreHost {
  /** Its peer id. */
  node: string;
  role: "leader" | "follower" | "joining" | "down";
  /** Log entries that it has yet to apply. */
  behind: number;
  /** Why it is down. */
  problem?: string;
}

/** The items of a streaming method. It ends with its connection, and is not reopened. */
export interface Stream<T> extends AsyncIterable<T> {
  close(): void;
}

/** A received message. */
export interface Frame {
  data: Buffer;
  /** The sender's id, 32 bytes. */
  source: Buffer;
  /** The sender's sequence number; a bigint from 2^53. A message above 64 KiB uses several. */
  seq: number | bigint;
  /** Messages of this sender were lost before this one. Without a next one, `data` is empty. */
  gap: boolean;
  /** It was sent to this member only. */
  toMe: boolean;
  /** It was sent again after the sender's node restarted, and may have arrived before. */
  duplicate: boolean;
}

/** A program in an application. */
export interface Member {
  id: Buffer;
  name?: string;
  role: "source" | "sink" | "peer" | "replica";
  state: "joining" | "joined";
  /** The peer id of its node. */
  node: string;
}

/** Base class of this package's errors. */
export class OpusError extends Error {}

/** A request was refused. */
export class Refused extends OpusError {
  /** An error code of opus-ipc, such as `not_found`. */
  code: string;
  msg: string;
  help?: string;
  retryMs?: number;
}

/** No node is running, or it did not come back within `patience`. */
export class NodeGone extends OpusError {}

/** The connection was lost during a call, which may or may not have taken effect. */
export class Interrupted extends NodeGone {}

/** The program has closed this object or its node. */
export class Closed extends OpusError {}
