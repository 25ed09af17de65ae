// Turns received frames into messages: joins parts, drops replays and marks gaps. No I/O.
"use strict";

const [GAP, LAST, DIRECT, DUPLICATE, MORE, NOTICE, MARKED] = [2, 4, 8, 16, 32, 64, 128];
const MARK_BYTES = 40;
const MESSAGE_BYTES_MAX = 1 << 20;
// Credit stops at either limit, until the program reads.
const [QUEUE_MAX, QUEUE_BYTES_MAX] = [256, 4 << 20];
// Sequences tracked: two for each of 64 senders, and departed ones. Overflow: the oldest goes.
const TRACKS_MAX = 256;
const POSITIONS_MAX = 64;
// The bits of a sequence number above these count the restarts of the sender's node.
const BOOT_BITS = 40n;

const keyOf = (source, toMe) => `${source.toString("hex")} ${toMe}`;

/** Messages that the program has not read yet, and the position in each sequence. */
class Inbox {
  messages = [];
  isComplete = false;
  stopsAtEnd = false;
  ended = false;
  /** Messages so far. */
  count = 0;
  /** The track of the latest frame. */
  #latest;
  #bytes = 0;
  #tracks = new Map();
  /** The last entry of `#tracks`. */
  #newest;
  #last;

  /** `last`: the number of kept messages that were requested. */
  constructor(last = 0) {
    this.#last = last;
  }

  /** Takes an item of `frames.recv`. */
  push([source, seq, flags, data]) {
    if (this.ended) return;
    const [toMe, at] = [Boolean(flags & DIRECT), BigInt(seq)];
    if (flags & NOTICE) {
      const known = this.#tracks.get(keyOf(source, false));
      if (known) known.isUnconfirmed = false;
      if (flags & GAP) this.#pushGap(known ?? { src: Buffer.from(source), seq: 0n });
      return;
    }
    const track = this.#track(source, toMe, at);
    track.isUnconfirmed = false;
    let isSameRun = !toMe && at >> BOOT_BITS === track.seq >> BOOT_BITS;
    if (isSameRun && at <= track.seq) return;
    let mark;
    if (flags & MARKED) [data, mark] = [data.subarray(0, -MARK_BYTES), data.subarray(-MARK_BYTES)];
    if (mark && this.#followMark(track, at, mark)) [flags, isSameRun] = [flags & ~GAP, true];
    else if (!mark && !isSameRun) track.stream = undefined;
    this.#latest = track;
    if (track.stream) {
      if (at + track.shift < track.offset) return void (track.seq = at);
      // The frames since the stream's first mark may repeat ones from before that.
      track.mayRepeat &&= (flags & DUPLICATE) !== 0;
      if (!track.mayRepeat) flags &= ~DUPLICATE;
    }
    track.isReported = false;
    // Kept frames come without the end marks between them.
    const mayJump = !isSameRun || track.ended || (track.count > 0 && track.count <= this.#last);
    const jumped = at !== track.seq + 1n && (track.size > 0 || !mayJump);
    if (flags & GAP || jumped) Object.assign(track, { gap: true, parts: [], size: 0 });
    [track.seq, track.ended] = [at, Boolean(flags & LAST)];
    if (track.size === 0) track.before = at - 1n;
    track.size += data.length;
    if (data.length > 0 && track.size <= MESSAGE_BYTES_MAX) track.parts.push(data);
    if (flags & MORE) return;
    if (track.stream) track.offset = at + track.shift + 1n;
    if (track.size > MESSAGE_BYTES_MAX) track.gap = true;
    // An empty last frame only marks the end.
    else if (track.size > 0 || !track.ended) {
      const [whole, duplicate] = [Buffer.concat(track.parts), Boolean(flags & DUPLICATE)];
      this.messages.push({ data: whole, source: track.src, seq, gap: track.gap, toMe, duplicate });
      this.#bytes += whole.length;
      [track.gap, track.count] = [false, (track.count ?? 0) + 1];
      this.count += 1;
    }
    [track.parts, track.size] = [[], 0];
    if (track.gap && track.ended && this.isComplete && !toMe) {
      track.gap = false;
      this.#pushGap(track);
    }
    this.ended = track.ended && this.stopsAtEnd;
  }

  /** Ends a stream whose source is gone, with a gap. */
  abandon() {
    this.#pushGap(this.#latest);
    this.ended = true;
  }

  /** After an absence, each unended stream needs a frame or a notice. */
  expectConfirmations() {
    for (const track of this.#tracks.values()) {
      track.isUnconfirmed = this.isComplete && !track.toMe && !track.ended;
    }
  }

  reportUnconfirmed() {
    for (const track of this.#tracks.values()) {
      if (track.isUnconfirmed) this.#pushGap(track);
      track.isUnconfirmed = false;
    }
  }

  /** Drops all messages, also later ones. */
  discard() {
    [this.messages, this.#bytes, this.ended] = [[], 0, true];
  }

  pop() {
    this.#bytes -= this.messages[0].data.length;
    return this.messages.shift();
  }

  /** Returns how many frames may be on their way. */
  room() {
    return this.#bytes < QUEUE_BYTES_MAX ? Math.max(0, QUEUE_MAX - this.messages.length) : 0;
  }

  /** Drops partial messages. Returns where each sender resumes, the most recent one last. */
  rewind() {
    for (const track of this.#tracks.values()) {
      if (track.size > 0) Object.assign(track, { seq: track.before, parts: [], size: 0 });
    }
    const tracks = [...this.#tracks.values()].filter(({ toMe }) => !toMe);
    return tracks.slice(-POSITIONS_MAX).map(({ src, seq }) => ({ src, seq }));
  }

  /** Returns whether the marked frame continues the stream, or repeats a part of it. */
  #followMark(track, at, mark) {
    const [stream, offset] = [mark.toString("hex", 0, 8), mark.readBigUInt64BE(8)];
    // A frame's offset in the stream, less its sequence number.
    track.shift = offset - at;
    if (stream !== track.stream) {
      // A receiver of one stream must not take two for it.
      const isAnother = offset === 0n || track.stream !== undefined;
      track.gap ||= isAnother && this.stopsAtEnd && this.count > this.#last;
      Object.assign(track, { stream, offset, mayRepeat: true });
    } else if (at >> BOOT_BITS !== track.seq >> BOOT_BITS) {
      // The sender repeats an unfinished message from its start.
      Object.assign(track, { seq: at - 1n, parts: [], size: 0 });
      track.gap ||= offset > track.offset;
      return true;
    }
    return false;
  }

  /** Reports a gap that no message follows. */
  #pushGap(track) {
    if (track.isReported) return;
    track.isReported = true;
    const { src: source, seq: at } = track;
    const seq = Number.isSafeInteger(Number(at)) ? Number(at) : at;
    const data = Buffer.alloc(0);
    this.messages.push({ data, source, seq, gap: true, toMe: false, duplicate: false });
  }

  #track(source, toMe, at) {
    if (this.#newest?.toMe === toMe && this.#newest.src.equals(source)) return this.#newest;
    const key = keyOf(source, toMe);
    let track = this.#tracks.get(key);
    track ??= { src: Buffer.from(source), toMe, seq: at - 1n, gap: false, parts: [], size: 0 };
    this.#tracks.delete(key);
    this.#tracks.set(key, track);
    if (this.#tracks.size > TRACKS_MAX) this.#tracks.delete(this.#tracks.keys().next().value);
    return (this.#newest = track);
  }
}

module.exports = { Inbox, MESSAGE_BYTES_MAX };
