"use strict";
// Fetches the page again and copies the differences into the document. Unchanged nodes stay, so
// the focus, the selection, the scroll position and a screen reader's place survive an update.

const INTERVAL_MS = 2000;
// Each update makes the node ask other nodes, so a hidden tab updates rarely.
const HIDDEN_INTERVAL_MS = 60000;
const TIMEOUT_MS = 5000;
// Attributes that the reader controls.
const LOCAL = ["open", "data-copied"];

const byId = (id) => document.getElementById(id);
let paused = false;
let updatedAt = new Date();

// Nodes with equal keys take each other's place, in order.
const key = (node) => `${node.nodeName}#${node.id || node.dataset?.node || ""}`;

function morph(old, fresh) {
  if (old.nodeType !== Node.ELEMENT_NODE) {
    if (old.data !== fresh.data) old.data = fresh.data;
    return;
  }
  for (const name of old.getAttributeNames()) {
    if (!fresh.hasAttribute(name) && !LOCAL.includes(name)) old.removeAttribute(name);
  }
  for (const { name, value } of fresh.attributes) {
    if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  }
  const unused = new Map();
  for (const child of old.childNodes) {
    if (!unused.has(key(child))) unused.set(key(child), []);
    unused.get(key(child)).push(child);
  }
  const children = [...fresh.childNodes].map((child) => {
    const match = unused.get(key(child))?.shift();
    if (match) morph(match, child);
    return match ?? child;
  });
  // Remove first, so that the remaining nodes need not move.
  for (const child of [...unused.values()].flat()) child.remove();
  let next = old.firstChild;
  for (const child of children) {
    if (child === next) next = next.nextSibling;
    else old.insertBefore(child, next);
  }
}

// Returns a function that restores the selection, which a changed text would collapse.
function saveSelection() {
  const selection = getSelection();
  if (selection.isCollapsed) return () => {};
  const length = (node) => node.length ?? node.childNodes.length;
  const save = (node, offset) => {
    const atEnd = offset > 0 && offset === length(node);
    return () => [node, atEnd ? length(node) : Math.min(offset, length(node))];
  };
  const anchor = save(selection.anchorNode, selection.anchorOffset);
  const focus = save(selection.focusNode, selection.focusOffset);
  return () => {
    const ends = [...anchor(), ...focus()];
    const { anchorNode, anchorOffset, focusNode, focusOffset } = selection;
    const moved = [anchorNode, anchorOffset, focusNode, focusOffset].some((x, i) => x !== ends[i]);
    if (moved && ends[0].isConnected && ends[2].isConnected) selection.setBaseAndExtent(...ends);
  };
}

function show(fresh) {
  // An upgraded node may need another style and script.
  for (const tag of ["style", "script"]) {
    const text = fresh.querySelector(tag).textContent;
    const known = [...document.querySelectorAll(tag)].some((own) => own.textContent === text);
    if (!known) return location.reload();
  }
  const state = byId("state").textContent;
  const focused = document.activeElement;
  const heading = focused?.closest("section")?.querySelector("h2");
  const restoreSelection = saveSelection();
  for (const tag of ["main", "footer"]) {
    morph(document.querySelector(tag), fresh.querySelector(tag));
  }
  restoreSelection();
  if (heading && (document.activeElement !== focused || focused.closest("[hidden]"))) {
    // An element loses the focus when it moves, too.
    const remains = focused.isConnected && !focused.closest("[hidden]");
    (remains ? focused : heading).focus({ preventScroll: true });
  }
  if (document.title !== fresh.title) document.title = fresh.title;
  const newState = byId("state").textContent;
  if (newState !== state) speak(`This node ${newState}.`);
  else if (document.body.classList.contains("lost")) speak("The node answers again.");
}

// Screen readers announce each change of a live region, so only events go there, never numbers.
function speak(text) {
  byId("spoken").textContent = text;
}

function notify(problem) {
  const time = updatedAt.toLocaleTimeString();
  const text = problem ? `${problem} The figures are from ${time}.` : "";
  if (byId("notice").textContent !== text) byId("notice").textContent = text;
}

// Returns the current page, or null if the node does not deliver it.
async function load() {
  try {
    const response = await fetch("/", { signal: AbortSignal.timeout(TIMEOUT_MS) });
    const fresh = new DOMParser().parseFromString(await response.text(), "text/html");
    return response.ok && fresh.getElementById("state") ? fresh : null;
  } catch {
    return null;
  }
}

async function update() {
  const fresh = await load();
  if (paused) return;
  if (fresh) {
    show(fresh);
    updatedAt = new Date();
  } else {
    document.title = "Opus node does not answer";
    speak("");
  }
  document.body.classList.toggle("lost", !fresh);
  notify(fresh ? "" : "The node does not answer. It may have stopped; this page keeps trying.");
}

async function tick() {
  try {
    const rests = document.hidden && new Date() - updatedAt < HIDDEN_INTERVAL_MS;
    if (!paused && !rests) await update();
  } finally {
    setTimeout(tick, INTERVAL_MS);
  }
}

async function copy(button) {
  const command = button.parentNode.querySelector(":scope > code");
  try {
    await navigator.clipboard.writeText(command.textContent);
    button.toggleAttribute("data-copied", true);
    setTimeout(() => button.removeAttribute("data-copied"), INTERVAL_MS);
    speak(`Copied: ${command.textContent}`);
  } catch {
    getSelection().selectAllChildren(command);
    speak("The browser did not allow copying. The text is selected.");
  }
}

byId("pause").addEventListener("click", () => {
  paused = !paused;
  byId("pause").textContent = paused ? "Resume updates" : "Pause updates";
  notify(paused ? "Updates are paused." : "");
});
document.addEventListener("click", ({ target }) => {
  if (target.matches("button.copy")) copy(target);
});
document.documentElement.classList.add("scripted");
setTimeout(tick, INTERVAL_MS);
