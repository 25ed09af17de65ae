// Lets a test use the page as a viewer does: read it, choose from its menus, and listen.
{
  const video = document.querySelector("video");
  const audio = new AudioContext();
  const analyser = new AnalyserNode(audio, { smoothingTimeConstant: 0 });
  audio.createMediaElementSource(video).connect(analyser);
  video.muted = false;

  Object.assign(window, {
    video,
    shows: (text) => document.body.innerText.includes(text),
    badge: (text) => document.getElementById("badge").textContent.includes(text),
    click: (id) => document.getElementById(id).click(),
    ahead: () => video.seekable.end(0) - video.currentTime,
    // Makes all segments seem half a minute older, as at a relay that lags.
    lag() {
      const parse = Date.parse;
      Date.parse = (text) => parse(text) - 30_000;
    },
    choose(name) {
      const option = [...document.querySelectorAll("option")].find((it) => it.text === name);
      option.selected = true;
      option.parentElement.dispatchEvent(new Event("change"));
    },
    // Replaces the player between two updates of the menus, and notes the new one's language.
    async restartAtOnce() {
      const script = document.querySelector("script[type=module]");
      const { Menus } = await import(new URL("menus.mjs", script.src));
      const menus = new Menus();
      const audioTracks = [{ name: "Speaker" }, { name: "Interpreter" }];
      const player = { audioTracks, audioTrack: 1, levels: [], subtitleTracks: [] };
      const playing = { textTracks: [] };
      window.choose("Interpreter");
      menus.update(player, playing);

      player.audioTrack = 0;
      menus.reset();
      menus.update(player, playing);
      window.restartedWith = audioTracks[player.audioTrack].name;
    },
    // Whether the loudest tone has this frequency.
    hears(hertz) {
      const levels = new Float32Array(analyser.frequencyBinCount);
      analyser.getFloatFrequencyData(levels);
      const loudest = (levels.indexOf(Math.max(...levels)) * audio.sampleRate) / analyser.fftSize;
      return Math.abs(loudest - hertz) < 50;
    },
  });
  // A result that the test can decode.
  true;
}
