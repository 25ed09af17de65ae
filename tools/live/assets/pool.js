// The relays of an event, used as one server.
//
// All relays have the same paths, so any of them can answer any request. A request goes to the
// current relay. If that one fails, is silent or is slow, the next one is asked too, and the first
// complete answer wins. hls.js sees none of this. Its own content steering needs several timeouts
// to leave a frozen relay, and learns of no new relays once the steering server is gone.

const RELAYS_MAX = 24;
/** Requests for one file at the same time. */
const PARALLEL_MAX = 4;
/** Time without data after which a request fails. It outlasts a relay's wait for a segment. */
const SILENCE_MS = 50_000;
/** Time without data after which one more relay is asked. */
const PATIENCE_MS = 800;
/** Time after which a relay that lacked a file is asked again. */
const RETRY_MS = 300;
/** Time for which a relay that has failed comes last. */
const PENALTY_MS = 30_000;
/** Time for which slow answers are accepted after a second relay was no faster. */
const TOLERANCE_MS = 10_000;
/** Time for the measurement of a relay. */
const PROBE_MS = 1_500;

export const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

export class Pool {
  /** The relays by the URL of their page. The one that was listed last is last. */
  #relays = new Map();
  /** Further URLs of relays that are in the pool. */
  #aliases = new Set();
  #tolerantUntil = 0;

  /** `home` is the URL of this page. `onSwitch` gets the URL of each new current relay. */
  constructor(home, onSwitch) {
    this.onSwitch = onSwitch;
    this.use(home);
  }

  use(url) {
    if (!this.#relays.has(url)) this.#add({ url });
    if (url === this.current) return;
    this.current = url;
    this.onSwitch(url);
  }

  /** Leaves the current relay, if there is another one. */
  leave() {
    this.#relays.get(this.current).failedAt = performance.now();
    this.use(this.#ranked()[0].url);
  }

  /** Learns further relays, and returns `relays.json`. Fails if no relay answers. */
  async refresh() {
    const signal = AbortSignal.timeout(6_000);
    const { relay, data } = await this.get("relays.json", { signal, stays: true });
    const list = JSON.parse(new TextDecoder().decode(data));
    relay.full = list.full;
    if (this.#aliases.size < RELAYS_MAX && !this.#relays.has(list.url)) this.#aliases.add(list.url);
    const scheme = location.protocol === "https:" ? /^https:\/\// : /^https?:\/\//;
    for (const entry of list.relays.slice(0, RELAYS_MAX)) {
      if (scheme.test(entry.url) && !this.#aliases.has(entry.url)) this.#add(entry);
    }
    // A relay that is still joining lists the relays that already serve.
    return list.state === "waiting" && list.relays.length > 0 ? { state: "live" } : list;
  }

  /** Switches to the one of three relays that delivers a small file first. */
  async useFastest() {
    const ranked = this.#ranked();
    const open = ranked.filter((relay) => !relay.full);
    const candidates = (open.length > 0 ? open : ranked).slice(0, 3);
    if (ranked.length < 2) return;
    const measure = async ({ url }) => {
      const signal = AbortSignal.timeout(PROBE_MS);
      await download(`${url}/probe.bin`, signal, () => {});
      return url;
    };
    this.use(await Promise.any(candidates.map(measure)).catch(() => this.current));
  }

  /**
   * Returns `{relay, data, url, started, first}` from the first relay that delivers `path`. Fails
   * with the last error when all have failed. Options:
   *
   * - `signal` cancels the request.
   * - `waitMs` is the time for which a healthy relay may hold the request.
   * - `budgetMs` is the time within which it must deliver to keep up with the stream.
   * - `stays` keeps the current relay, whichever one answers.
   * - `onProgress` gets the received and the total bytes.
   */
  async get(path, { signal, waitMs = 0, budgetMs, stays = false, onProgress = () => {} }) {
    const queue = this.#ranked();
    const running = new Set();
    const lacking = new Set();
    const ask = (relay, limits) => running.add(new Attempt(relay, path, limits, onProgress));
    const cancel = () => running.forEach((attempt) => attempt.cancel());
    signal.addEventListener("abort", cancel);
    try {
      const isTolerant = performance.now() < this.#tolerantUntil;
      ask(queue.shift(), { waitMs, budgetMs: isTolerant ? Infinity : budgetMs });
      const [preferred] = running;
      for (;;) {
        const { attempt, result, error } = await Promise.race([...running].map((it) => it.next));
        signal.throwIfAborted();
        if (result) {
          // After a pause of the source, all relays answer at once. That is no reason to switch.
          const canWait = waitMs > 0 && attempt !== preferred && running.has(preferred);
          const late = canWait && (await Promise.race([preferred.next, sleep(200)]))?.result;
          if (!late && attempt !== preferred && !stays) preferred.penalize();
          const hadRival = [...running].some((it) => it !== preferred && it.hasData);
          if (attempt === preferred && preferred.isSlow && hadRival) {
            // The viewer's own line is the limit, and second requests only burden it.
            this.#tolerantUntil = performance.now() + TOLERANCE_MS;
          }
          const winner = late || result;
          // Another request may have left this relay in the meantime.
          if (!stays && winner.relay.failedAt < winner.started) this.use(winner.relay.url);
          return winner;
        }
        if (error) running.delete(attempt);
        const hasFailed = error ? error.status === undefined : waitMs === 0 && !attempt.isSlow;
        if (!stays && hasFailed) attempt.penalize();
        // This relay may get the file before the late one has delivered it.
        if (error?.status && [...running].some((it) => it.isLate)) {
          lacking.add(attempt.relay);
          queue.push(attempt.relay);
        }
        if (queue.length > 0 && running.size < PARALLEL_MAX) {
          const relay = queue.shift();
          ask(relay, { delayMs: lacking.has(relay) ? RETRY_MS : 0 });
        }
        if (running.size === 0) throw error;
      }
    } finally {
      signal.removeEventListener("abort", cancel);
      cancel();
    }
  }

  #add({ url, full = false }) {
    // The random rank spreads the viewers of a failed relay.
    const relay = this.#relays.get(url) ?? { url, failedAt: -Infinity, rank: Math.random() };
    relay.full = full;
    this.#relays.delete(url);
    this.#relays.set(url, relay);
    if (this.#relays.size > RELAYS_MAX) {
      this.#relays.delete([...this.#relays.keys()].find((it) => it !== this.current));
    }
  }

  /** The relays in the order in which to ask them. */
  #ranked() {
    const cost = ({ url, failedAt, full, rank }) => {
      if (performance.now() - failedAt < PENALTY_MS) return 5 + failedAt;
      if (url === this.current) return -1;
      return rank + (full ? 1 : 0) + (failedAt > 0 ? 2 : 0);
    };
    return [...this.#relays.values()].sort((a, b) => cost(a) - cost(b));
  }
}

/** One request to one relay. `next` resolves with its result or error, or once when it is late. */
class Attempt {
  #abort = new AbortController();
  #timers = [];
  /** Whether data arrives too slowly for the budget. */
  isSlow = false;
  /** Whether it has been slow or silent. */
  isLate = false;
  hasData = false;

  constructor(relay, path, { delayMs = 0, waitMs = 0, budgetMs = Infinity }, onProgress) {
    this.relay = relay;
    const started = performance.now() + delayMs;
    let first, onSilence;
    const silent = new Promise((resolve) => (onSilence = resolve));
    const arm = (ms) => {
      this.#timers.forEach(clearTimeout);
      this.#timers = [setTimeout(onSilence, ms), setTimeout(() => this.cancel(), SILENCE_MS)];
    };
    const onData = (loaded, total) => {
      first ??= performance.now();
      this.hasData = true;
      arm(PATIENCE_MS);
      const elapsedMs = performance.now() - (waitMs > 0 ? first : started);
      this.isSlow ||= elapsedMs > PATIENCE_MS && elapsedMs * total > budgetMs * loaded;
      if (this.isSlow) onSilence();
      onProgress(loaded, total);
    };
    arm(delayMs + waitMs + PATIENCE_MS);
    const done = Promise.resolve(delayMs > 0 && sleep(delayMs))
      .then(() => download(`${relay.url}/${path}`, this.#abort.signal, onData))
      .then((file) => ({ attempt: this, result: { ...file, relay, started, first } }))
      .catch((error) => ({ attempt: this, error }))
      .finally(() => this.#timers.forEach(clearTimeout));
    const report = () => {
      this.next = done;
      this.isLate = true;
      return { attempt: this };
    };
    this.next = Promise.race([done, silent.then(report)]);
  }

  penalize() {
    this.relay.failedAt = performance.now();
  }

  cancel() {
    this.#abort.abort();
  }
}

/** Returns the body and the final URL. An error from the server has a `status`. */
async function download(url, signal, onData) {
  const response = await fetch(url, { signal, credentials: "omit" });
  if (!response.ok) {
    throw Object.assign(new Error(`status ${response.status}`), { status: response.status });
  }
  const total = Number(response.headers.get("Content-Length"));
  const reader = response.body.getReader();
  const chunks = [];
  let loaded = 0;
  for (;;) {
    onData(loaded, total);
    const { done, value } = await reader.read();
    if (done) break;
    chunks.push(value);
    loaded += value.length;
  }
  const data = new Uint8Array(loaded);
  chunks.reduce((offset, chunk) => (data.set(chunk, offset), offset + chunk.length), 0);
  return { data: data.buffer, url: response.url };
}
