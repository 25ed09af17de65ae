// Keeps a page current, except while the reader selects text or follows its links.

for (;;) {
  await new Promise((resolve) => setTimeout(resolve, 2_000));
  const main = document.querySelector("main");
  if (document.hidden || !getSelection().isCollapsed || main.matches(":focus-within")) continue;
  const fresh = await fetch(location.href, { signal: AbortSignal.timeout(5_000) })
    .then((response) => response.text())
    .then((text) => new DOMParser().parseFromString(text, "text/html").querySelector("main"))
    .catch(() => null);
  document.getElementById("offline").hidden = Boolean(fresh);
  if (fresh) main.replaceWith(fresh);
}
