// The player: waits for the event, plays it, and starts again after any failure.

import { Menus } from "./menus.mjs";
import { Pool, sleep } from "./pool.js";

/** Time between two requests for the list of relays, while playing and while waiting. */
const REFRESH_MS = 4_000;
const WAITING_MS = 1_500;
/** Time without a new picture after which the page says so, and after which it starts again. */
const NOTICE_MS = 2_000;
const RESTART_MS = 12_000;
/** Delay beyond the playlist's HOLD-BACK at which the player jumps, and is no longer live. */
const JUMP_S = 2.5;
const BEHIND_S = 6;
/** For some time after an interruption, the viewer has lost the thread, and a jump costs less. */
const RECOVERY_MS = 20_000;
const RECOVERY_JUMP_S = 1.2;
/** The lowest HOLD-BACK of a relay. */
const DISTANCE_S_MIN = 5;
/** Minimum time between two jumps out of the buffer, each of which stops the picture. */
const JUMP_MS = 10_000;
/** Growth of a relay's lag after which others are asked, and the time between two searches. */
const LAG_S = 1.5;
const SEARCH_MS = 10_000;
/** A longer lag from the start exceeds the source's window, so a clock is wrong. */
const LAG_S_MAX = 330;
/** Time without input after which the menus leave the picture, if they cover it. */
const IDLE_MS = 4_000;

/** The badge and the notice of each state. */
const STATES = {
  connecting: ["Connecting", "Connecting…"],
  waiting: ["Not started", "The event has not started yet. It will play here by itself."],
  playing: ["Live", ""],
  behind: ["Behind", ""],
  break: ["Break", "We are taking a break. The stream will continue here."],
  paused: ["Paused", ""],
  replay: ["Ended", ""],
  interrupted: ["Interrupted", "The stream is interrupted. It will continue by itself."],
  offline: ["Offline", "No relay answers. Trying again…"],
  ended: ["Ended", "The event has ended."],
  unsupported: ["Unsupported", "This browser cannot play the stream. Try the playlist below."],
};

const element = (id) => document.getElementById(id);
const video = document.querySelector("video");
const home = location.origin + location.pathname;
const room = document.title;
const menus = new Menus();
const hasMediaSource = window.Hls?.isSupported();
const pool = new Pool(home, (url) => {
  document.body.dataset.relay = url;
  element("relay").textContent = `Relay ${new URL(url).host}`;
});
// Relays count viewers by this id. It is new for each visit.
const session = crypto.getRandomValues(new Uint32Array(4)).join("-");
const cmcd = `CMCD=${encodeURIComponent(`sid="${session}"`)}`;

/** The event's state at the relays, or "offline", and the time at which it was requested. */
let event, askedAt;
/** When the relays last had nothing new to play. */
let stalledAt = 0;
/** When the page last showed an interruption. */
let interruptedAt = -Infinity;
/** The team's text during a break, which may be empty; otherwise null. */
let breakText = null;
/** The relay's Unix time minus `performance.now()`, ms. The viewer's clock may be wrong. */
let clockMs;
/** The current playback: `{hls, movedAt, position, hasPlayed, hasFailed, isPaced, lagS, ...}`. */
let playback;
/** Whether the viewer has paused or rewound, and has not returned to the live position. */
let staysBehind = false;
/** The last search for a relay with less lag. */
let search = { at: 0, lagS: 0 };
let touchedAt = 0;

/** An hls.js loader that gets each file from the pool. */
class PoolLoader {
  #abort = new AbortController();
  stats = {
    aborted: false,
    loaded: 0,
    total: 0,
    retry: 0,
    chunkCount: 0,
    bwEstimate: 0,
    loading: { start: 0, first: 0, end: 0 },
    parsing: { start: 0, end: 0 },
    buffering: { start: 0, first: 0, end: 0 },
  };

  async load(context, _config, callbacks) {
    Object.assign(this, { context, callbacks });
    const { stats } = this;
    stats.loading.start = performance.now();
    const { result, error } = await this.#get(new URL(context.url));
    if (this.#abort.signal.aborted) return;
    if (error) {
      callbacks.onError({ code: error.status ?? 0, text: error.message }, context, null, stats);
      return;
    }
    // The time lost at a failed relay says nothing about the bandwidth.
    stats.loading = { start: result.started, first: result.first, end: performance.now() };
    stats.loaded = stats.total = result.data.byteLength;
    const isText = context.responseType === "text";
    const data = isText ? new TextDecoder().decode(result.data) : result.data;
    const redirected = result.url.match(/^(.*)\/index\.m3u8/);
    if (redirected) pool.use(redirected[1]);
    callbacks.onSuccess({ url: context.url, data, code: 200 }, stats, context, null);
  }

  async #get(url) {
    const file = url.pathname.slice(location.pathname.length + 1);
    const query = [url.search.slice(1), file.endsWith(".m3u8") && cmcd].filter(Boolean).join("&");
    const details = this.context.levelOrTrack?.details ?? playback.hls.latestLevelDetails;
    const segmentMs = (details?.averagetargetduration ?? 2) * 1000;
    let waitMs = url.searchParams.has("_HLS_msn") ? segmentMs : 0;
    // A relay that is ahead of this one answers at once.
    if (waitMs > 0 && this.context.type === "level" && startsSearch()) waitMs = 1;
    const options = {
      signal: this.#abort.signal,
      waitMs,
      budgetMs: segmentMs,
      onProgress: (loaded, total) => {
        // A slow start is no reason to start again.
        if (this.context.frag && !playback.hasPlayed) playback.movedAt = performance.now();
        this.stats.loading.first ||= performance.now();
        Object.assign(this.stats, { loaded: Math.max(loaded, this.stats.loaded), total });
      },
    };
    for (let refusals = 0; ; await sleep(300)) {
      try {
        options.signal.throwIfAborted();
        return { result: await pool.get(query ? `${file}?${query}` : file, options) };
      } catch (error) {
        if (options.signal.aborted || (error.status < 500 && ++refusals > 3)) return { error };
      }
    }
  }

  abort() {
    if (this.#abort.signal.aborted || this.stats.loading.end) return;
    this.stats.aborted = true;
    this.#abort.abort();
    this.callbacks?.onAbort?.(this.stats, this.context, null);
  }

  destroy() {
    this.#abort.abort();
  }
}

/** Whether to look for a relay with less lag now. All relays may lag alike, so this is rare. */
function startsSearch() {
  const { lagS } = playback;
  search.lagS = performance.now() - search.at > SEARCH_MS ? 0 : Math.min(search.lagS, lagS);
  if (lagS < search.lagS + LAG_S) return false;
  search = { at: performance.now(), lagS };
  return true;
}

function start() {
  staysBehind &&= !video.ended;
  const resumeDate = staysBehind && (playback.resumeDate || playback.hls?.playingDate);
  playback?.hls?.destroy();
  const now = performance.now();
  playback = { movedAt: now, jumpedAt: now, position: null, hasPlayed: false, lagS: 0, resumeDate };
  if (!hasMediaSource) {
    video.src = `${pool.current}/index.m3u8`;
    return;
  }
  // The playlist's HOLD-BACK sets the distance from the live edge. The low-latency mode only makes
  // hls.js wait at the relay for each segment.
  const hls = new Hls({
    loader: PoolLoader,
    lowLatencyMode: true,
    initialLiveManifestSize: 3,
    liveSyncOnStallIncrease: 0,
    captionsTextTrack1Label: "Captions",
    captionsTextTrack2Label: "Captions 2",
    backBufferLength: 60,
    preserveManualLevelOnError: true,
    ignorePlaylistParsingErrors: true,
  });
  playback.hls = hls;
  hls.on(Hls.Events.MANIFEST_LOADED, (_, { captions }) => menus.reset(captions));
  hls.on(Hls.Events.LEVEL_UPDATED, (_, { details }) => {
    measureLag(details);
    // One long segment raises HOLD-BACK for as long as the playlist lists it.
    const recentS = Math.max(...details.fragments.slice(-4).map((it) => it.duration));
    const distanceS = Math.max(3 * Math.round(recentS), DISTANCE_S_MIN);
    hls.targetLatency = Math.min(distanceS, details.holdBack || distanceS);
  });
  hls.on(Hls.Events.ERROR, (_, error) => (playback.hasFailed ||= error.fatal));
  hls.loadSource(`${home}/index.m3u8?alone`);
  hls.attachMedia(video);
}

/** Notes how old the newest segment was when the playlist first had it. */
function measureLag({ endSN, fragments }) {
  if (endSN === playback.newest) return;
  playback.newest = endSN;
  playback.grownAt = performance.now();
  const lagS = (playback.grownAt + clockMs - fragments.at(-1)?.endProgramDateTime) / 1000;
  // A large lag is a wrong clock, unless it has grown gradually or the source is gone.
  const isReal = playback.lagS > LAG_S_MAX / 2 || event === "stalled";
  playback.lagS = lagS > 0 && (lagS < LAG_S_MAX || isReal) ? lagS : 0;
}

/** The position that a live viewer should have, or NaN. It stops while the playlist does. */
function livePosition() {
  const { hls, grownAt } = playback;
  if (!hls) return video.seekable.length > 0 ? video.seekable.end(0) : NaN;
  const details = hls.latestLevelDetails;
  if (!details?.live) return NaN;
  const ageS = Math.min((performance.now() - grownAt) / 1000, details.targetduration);
  // The usual delay on the way to the relay counts as part of the distance.
  return details.edge + ageS + Math.min(playback.lagS, 1) - hls.targetLatency;
}

/** Seconds by which the picture is older than that of a live viewer at a healthy relay. */
function delayS() {
  // The event goes on while the playlist stands still.
  const ageS = (performance.now() - playback.grownAt) / 1000;
  const overdueS = Math.max(0, ageS - playback.hls?.latestLevelDetails?.targetduration) || 0;
  return livePosition() + overdueS - playback.shown + playback.lagS;
}

/** Returns to the live position after a gap, or to the viewer's own after a restart. */
function catchUp(hls) {
  if (playback.resumeDate) {
    if (!hls.playingDate) return;
    video.currentTime += (playback.resumeDate - hls.playingDate) / 1000;
    playback.resumeDate = null;
  }
  const behindS = livePosition() - video.currentTime;
  if (behindS < 1) staysBehind = false;
  const isRecovering = performance.now() - interruptedAt < RECOVERY_MS;
  if (staysBehind || !(behindS > (isRecovering ? RECOVERY_JUMP_S : JUMP_S))) {
    playback.keptUpAt = performance.now();
    return;
  }
  // The download gets time to reach the new position, so that the picture keeps moving.
  const isBuffered = hls.mainForwardBufferInfo?.len > behindS + 2;
  const dueAt = Math.max((playback.keptUpAt ?? 0) + NOTICE_MS, playback.jumpedAt + JUMP_MS);
  if (isBuffered || (behindS > BEHIND_S && performance.now() > dueAt)) jump();
}

function jump() {
  staysBehind = false;
  playback.jumpedAt = performance.now();
  video.currentTime = livePosition();
}

/**
 * Plays slower while the buffer is short. A pause of the source then does not stop the picture, and
 * the buffer grows back before the next one. Plays faster to make up a delay too short for a jump.
 */
function pace(hls) {
  const bufferedS = hls.mainForwardBufferInfo?.len ?? 0;
  const behindS = livePosition() - video.currentTime;
  let rate = behindS < (video.playbackRate < 1 ? 0 : -0.7) ? 0.95 : 1;
  if (bufferedS > hls.targetLatency / 2 && behindS > (video.playbackRate > 1 ? 0 : 0.5)) {
    rate = behindS > 1 ? 1.15 : 1.05;
  }
  // The last two seconds last five: the time that relays need to replace a slow parent.
  if (bufferedS < 2) rate = Math.max(1, Math.ceil(bufferedS * 1.5)) / 4;
  const isPaced = hls.latestLevelDetails?.live && !staysBehind;
  if (isPaced || playback.isPaced) video.playbackRate = isPaced ? rate : 1;
  playback.isPaced = isPaced;
}

/** Follows the playback, restarts it if necessary, and returns the state of the page. */
function supervise() {
  if (!playback) return event === "waiting" || event === "offline" ? event : "connecting";
  const now = performance.now();
  const isPaused = video.paused && video.readyState > (playback.hls ? 1 : 0) && !video.ended;
  // Browsers start no video in a hidden tab.
  const isIdle = (isPaused && !video.error) || (document.hidden && !playback.hasPlayed);
  if (video.currentTime !== playback.position || isIdle) playback.movedAt = now;
  // Seeks of hls.js go forward, or back by a moment. A video that is reset has no data.
  const hasRewound = video.readyState > 0 && video.currentTime < playback.position - 1;
  staysBehind ||= playback.hasPlayed && !video.error && (isPaused || hasRewound);
  playback.position = video.currentTime;
  // The old picture stays until a jump has its data.
  if (!video.seeking) playback.shown = video.currentTime;
  playback.hasPlayed ||= video.played.length > 0;
  if (playback.hls?.levels.length > 0) menus.update(playback.hls, video);
  if (playback.hls && playback.hasPlayed && !isPaused) {
    catchUp(playback.hls);
    pace(playback.hls);
  }
  const stillMs = now - playback.movedAt;
  const hasFailed = playback.hasFailed || video.error || video.ended;
  // The browser's own player may not know the other relays, so it gets less time.
  const patienceMs = playback.hls || !playback.hasPlayed ? RESTART_MS : 2 * NOTICE_MS;
  // After the end of the video, only a newer answer shows that the event goes on.
  const isResumed = event === "live" && askedAt > playback.movedAt;
  const canPlay = video.ended ? isResumed : event === "live" || event === "ended";
  if (!canPlay) stalledAt = now;
  if (Math.min(stillMs, now - stalledAt) > (hasFailed ? NOTICE_MS / 2 : patienceMs)) {
    if (!video.ended) pool.leave();
    start();
  }
  if (video.ended) return "ended";
  if (isPaused) return "paused";
  if (playback.hasPlayed && stillMs < NOTICE_MS) {
    if (event === "ended") return "replay";
    return delayS() > BEHIND_S ? "behind" : "playing";
  }
  if (event === "offline") return "offline";
  return playback.hasPlayed || event === "stalled" ? "interrupted" : "connecting";
}

function show(playing) {
  // A viewer who stays behind still watches the talk.
  const isOwn = playing === "offline" || (staysBehind && ["paused", "behind"].includes(playing));
  const state = breakText === null || isOwn ? playing : "break";
  if (state === "interrupted") interruptedAt = performance.now();
  const [badge, notice] = STATES[state];
  const isBehind = playback?.hasPlayed && livePosition() - video.currentTime > JUMP_S;
  element("catch-up").hidden = !isBehind || (!staysBehind && state !== "behind");
  element("sound").hidden = !video.muted || !playback?.hasPlayed || state === "ended";
  video.controls = Boolean(playback);
  document.body.dataset.state = state;
  document.body.classList.toggle("idle", performance.now() - touchedAt > IDLE_MS);
  write("badge", state === "behind" ? `${span(delayS())} behind` : badge);
  // An interpreter's feed can stop while the others go on.
  const hasChoice = state === "interrupted" && event === "live" && playback?.hls?.audioTracks[1];
  const hint = hasChoice ? " Another language may still play." : "";
  write("notice", (state === "break" && breakText) || notice + hint);
}

/** Coarse, so that the text does not flicker. */
function span(seconds) {
  return seconds < 90 ? `${Math.ceil(seconds / 5) * 5} s` : `${Math.round(seconds / 60)} min`;
}

/** Leaves an equal text alone, which a screen reader would repeat. */
function write(id, text) {
  if (element(id).textContent !== text) element(id).textContent = text;
}

/** Takes in a relay's report. It has only the state if the relay is offline or joining. */
function follow({ state, title, break_text, viewers_total, now_ms }) {
  event = state;
  if (now_ms === undefined) {
    // Such a report would not show the end of the break.
    if (state === "live" || state === "ended") breakText = null;
    return;
  }
  // The time at which a slow answer was written is too uncertain.
  const isPrompt = performance.now() - askedAt < 1_000;
  if (isPrompt || clockMs === undefined) clockMs = now_ms - performance.now();
  breakText = break_text;
  document.title = title ? `${title} – ${room}` : room;
  write("title", title ?? "");
  // The total is some seconds old, and may still lack this viewer.
  const viewers = Math.max(viewers_total, 1);
  const count = `${viewers.toLocaleString("en")} ${viewers === 1 ? "viewer" : "viewers"}`;
  write("viewers", state === "waiting" || state === "ended" ? "" : count);
}

/** Fills the window with the picture if it is low, or if the URL has `?embed`. */
function fit() {
  const isEmbedded = new URLSearchParams(location.search).has("embed");
  document.body.classList.toggle("compact", isEmbedded || innerHeight <= 480);
}

async function main() {
  fit();
  addEventListener("resize", fit);
  for (const type of ["pointermove", "pointerdown", "keydown"]) {
    addEventListener(type, () => (touchedAt = performance.now()), { capture: true });
  }
  if (!hasMediaSource && !video.canPlayType("application/vnd.apple.mpegurl")) {
    show("unsupported");
    return;
  }
  // A video that only plays automatically pauses while out of sight, as if the viewer had asked.
  video.onplaying = () => video.paused || video.play();
  element("sound").onclick = () => {
    video.muted = false;
    video.play();
    video.focus();
  };
  element("catch-up").onclick = () => {
    jump();
    video.play();
  };
  setInterval(() => show(supervise()), 100);
  for (;;) {
    const now = performance.now();
    const report = await pool.refresh().catch(() => ({ state: "offline" }));
    askedAt = now;
    follow(report);
    if (!playback && event !== "waiting" && event !== "offline") {
      await pool.useFastest();
      start();
    }
    const isSteady = ["playing", "behind", "break"].includes(document.body.dataset.state);
    await sleep(isSteady ? REFRESH_MS : WAITING_MS);
  }
}

main();
