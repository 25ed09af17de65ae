// Observes the page's video by its pixels. Picture 0 was taken at `originMs`, in Unix time.
window.observe = (originMs, pictureMs) => {
  const STRIPES = 20;
  const SAMPLE_MS = 40;
  // A longer pause between two samples means that the browser had no processor.
  const STEP_MS_MAX = 100;
  const canvas = new OffscreenCanvas(STRIPES, 1).getContext("2d", { willReadFrequently: true });
  canvas.imageSmoothingEnabled = false;
  const video = document.querySelector("video");
  const badge = document.getElementById("badge");
  const newPhase = () => ({ standstill: 0, dry: 0, live: 0, log: "" });
  let phase = newPhase();
  let picture = 0;
  let sampledAt = Date.now();
  let presented = countPresented();
  let stillMs = 0;
  let dryMs = 0;
  // The last distances under the badge "Live". Badge and picture may change a moment apart.
  let liveMs = Array(6).fill(0);
  const distanceMs = () => sampledAt - originMs - picture * pictureMs;

  function readPicture() {
    canvas.drawImage(video, 0, 0, STRIPES, 1);
    const { data } = canvas.getImageData(0, 0, STRIPES, 1);
    let number = 0;
    for (let bit = 0; bit < STRIPES; bit++) number |= (data[4 * bit] >> 7) << bit;
    return number;
  }

  function countPresented() {
    const { totalVideoFrames, droppedVideoFrames } = video.getVideoPlaybackQuality();
    return totalVideoFrames - droppedVideoFrames;
  }

  function bufferedS() {
    const { buffered, currentTime } = video;
    for (let i = 0; i < buffered.length; i++) {
      if (buffered.start(i) <= currentTime && currentTime < buffered.end(i)) {
        return buffered.end(i) - currentTime;
      }
    }
    return 0;
  }

  setInterval(() => {
    const stepMs = Date.now() - sampledAt;
    sampledAt += stepMs;
    // A player that starts again shows black, which reads as 0.
    const shown = readPicture() || picture;

    // The video plays on while the page's thread is busy. A frozen browser shows no pictures.
    const played = Math.min(shown - picture, countPresented() - presented);
    presented = countPresented();
    const playedMs = stepMs > STEP_MS_MAX ? Math.max(0, played - 1) * pictureMs : 0;
    stillMs += Math.max(0, stepMs - playedMs);
    phase.standstill = Math.max(phase.standstill, stillMs);

    if (shown !== picture) {
      picture = shown;
      stillMs = 0;
      dryMs = 0;
    } else if (video.paused || (video.readyState < 3 && bufferedS() < 0.5)) {
      dryMs += Math.min(stepMs, STEP_MS_MAX);
      phase.dry = Math.max(phase.dry, dryMs);
    }
    liveMs = [...liveMs.slice(1), badge.textContent === "Live" ? distanceMs() : 0];
    phase.live = Math.max(phase.live, Math.min(...liveMs));
  }, SAMPLE_MS);

  function log(text) {
    phase.log += `${new Date().toISOString()} ${text}\n`;
  }

  setInterval(() => {
    const buffer = `buffer ${bufferedS().toFixed(1)} s, speed ${video.playbackRate}`;
    log(`"${badge.textContent}", ${distanceMs()} ms behind, still ${stillMs} ms, ${buffer}`);
  }, 1000);

  new PerformanceObserver((list) => {
    for (const { name, duration, responseStatus } of list.getEntries()) {
      const { hostname, pathname } = new URL(name);
      if (pathname.endsWith(".ts") && responseStatus === 200) window.lastRelay = hostname;
      log(`${hostname}${pathname}: ${responseStatus} after ${Math.round(duration)} ms`);
    }
  }).observe({ type: "resource", buffered: true });

  window.finishPhase = () => {
    const done = phase;
    phase = newPhase();
    return [[done.standstill, done.dry, distanceMs(), done.live], done.log];
  };
};
