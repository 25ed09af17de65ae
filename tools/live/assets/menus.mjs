// The menus for language, subtitles and quality.
//
// A choice is kept by its name, so it outlasts a restart of the player and a change of the tracks.

/**
 * The part of hls.js that the menus use.
 *
 * @typedef {object} Player
 * @property {{height: number, bitrate: number}[]} levels
 * @property {number} manualLevel
 * @property {number} nextLevel
 * @property {{name: string}[]} audioTracks
 * @property {number} audioTrack
 * @property {{name: string}[]} subtitleTracks
 * @property {number} subtitleTrack
 */

class Menu {
  /** @type {string | undefined} The viewer's choice. */
  #chosen;
  /** Whether the player has adopted the choice. */
  #isApplied = false;
  #select;
  #entriesMin;

  /**
   * @param {string} id
   * @param {number} entriesMin Fewer entries offer no choice, and the menu is hidden.
   */
  constructor(id, entriesMin = 2) {
    this.#entriesMin = entriesMin;
    this.#select = /** @type {HTMLSelectElement} */ (document.getElementById(id));
    this.#select.onchange = () => {
      this.#chosen = this.#select.value;
      this.reapply();
    };
  }

  reapply() {
    this.#isApplied = false;
  }

  /**
   * @param {string[]} names
   * @param {number} current The index of the entry that plays.
   * @param {(index: number) => void} apply
   */
  update(names, current, apply) {
    const select = this.#select;
    if (names.join("\n") !== Array.from(select.options, (it) => it.value).join("\n")) {
      select.replaceChildren(...names.map((name) => new Option(name, name)));
      select.parentElement?.toggleAttribute("hidden", names.length < this.#entriesMin);
      this.reapply();
    }
    // The browser's own controls may also have a menu.
    if (this.#isApplied) this.#chosen = names[current] ?? this.#chosen;
    const wanted = this.#chosen === undefined ? -1 : names.indexOf(this.#chosen);
    this.#isApplied = wanted === current;
    if (wanted >= 0 && !this.#isApplied) apply(wanted);
    const shown = wanted >= 0 ? wanted : current;
    if (select.selectedIndex !== shown) select.selectedIndex = shown;
  }
}

export class Menus {
  #language = new Menu("language");
  #subtitles = new Menu("subtitles");
  #quality = new Menu("quality", 3);
  /** @type {string[]} */
  #declaredCaptions = [];

  /**
   * Prepares for a player that has just read the multivariant playlist.
   *
   * @param {{name: string}[]} captions Its closed captions. Their tracks appear with the first cue.
   */
  reset(captions = []) {
    this.#declaredCaptions = captions.map((it) => it.name);
    // It may play before the next update, and its default tracks are not the viewer's choice.
    this.#reapply();
  }

  #reapply() {
    for (const menu of [this.#language, this.#subtitles, this.#quality]) menu.reapply();
  }

  /**
   * Shows the player's tracks, and applies the viewer's choices.
   *
   * @param {Player} hls
   * @param {HTMLVideoElement} video
   */
  update(hls, video) {
    // A player that fails or starts selects tracks by itself.
    if (video.error || video.readyState < video.HAVE_CURRENT_DATA) this.#reapply();
    const languages = hls.audioTracks.map((it) => it.name);
    this.#language.update(languages, hls.audioTrack, (index) => (hls.audioTrack = index));
    const qualities = ["Automatic", ...hls.levels.map(qualityName)];
    this.#quality.update(qualities, hls.manualLevel + 1, (index) => (hls.nextLevel = index - 1));
    this.#updateSubtitles(hls, video);
  }

  /**
   * @param {Player} hls
   * @param {HTMLVideoElement} video
   */
  #updateSubtitles(hls, video) {
    const subtitles = hls.subtitleTracks.map((it) => it.name);
    // Subtitles for the deaf have the same kind as closed captions.
    const tracks = Array.from(video.textTracks).filter(
      ({ kind, label }) =>
        kind === "captions" &&
        (this.#declaredCaptions.includes(label) || !subtitles.includes(label)),
    );
    const captions = [...new Set([...this.#declaredCaptions, ...tracks.map((it) => it.label)])];
    const names = ["Off", ...subtitles, ...captions.map((name) => `${name} (CC)`)];
    const first = 1 + subtitles.length;
    const showing = tracks.find((it) => it.mode === "showing");
    const current = showing ? first + captions.indexOf(showing.label) : hls.subtitleTrack + 1;
    this.#subtitles.update(names, current, (index) => {
      const subtitle = index < first ? index - 1 : -1;
      if (hls.subtitleTrack !== subtitle) hls.subtitleTrack = subtitle;
      for (const track of tracks) {
        track.mode = track.label === captions[index - first] ? "showing" : "disabled";
      }
    });
  }
}

/** @param {{height: number, bitrate: number}} level */
function qualityName({ height, bitrate }) {
  const rate = `${(bitrate / 1e6).toFixed(1)} Mbit/s`;
  return height ? `${height}p, ${rate}` : rate;
}
