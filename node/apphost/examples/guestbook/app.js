// A guest book on Hono and standard WASI interfaces. docs/guides/guestbook.md deploys it.
import { Hono } from "hono";
import { bodyLimit } from "hono/body-limit";
import { html } from "hono/html";
import { HTTPException } from "hono/http-exception";
import { timingSafeEqual } from "hono/utils/buffer";
import { get as variable } from "wasi:config/store@0.2.0-rc.1";
import { increment } from "wasi:keyvalue/atomics@0.2.0-draft2";
import { getMany } from "wasi:keyvalue/batch@0.2.0-draft2";
import { open } from "wasi:keyvalue/store@0.2.0-draft2";

const SHOWN_MAX = 50;
const TEXT_LENGTH_MAX = 500;
const BODY_BYTES_MAX = 8192;

/** @param {string} text */
const encode = (text) => new TextEncoder().encode(text);
/** @param {Uint8Array | undefined} bytes */
const decode = (bytes) => new TextDecoder().decode(bytes);

function newestEntries() {
  const bucket = open("default");
  const count = Number(decode(bucket.get("count") ?? encode("0")));

  const length = Math.min(count, SHOWN_MAX);
  const keys = Array.from({ length }, (_, index) => `entry/${count - index}`);
  const found = getMany(bucket, keys).filter(([, value]) => value !== undefined);
  return found.map(([key, value]) => ({ number: key.split("/")[1], text: decode(value) }));
}

const app = new Hono();

app.get("/", (context) => {
  const title = variable("title") ?? "Guest book";
  const entries = newestEntries();
  const items = entries.map(({ number, text }) => html`<li value="${number}">${text}</li>\n`);

  return context.html(html`<!doctype html>
<meta name="viewport" content="width=device-width">
<title>${title}</title>
<h1>${title}</h1>
<form method="post">
  <label>Message <input name="text" maxlength="${TEXT_LENGTH_MAX}" required></label>
  <button>Sign</button>
</form>
<ol>
${items}</ol>
`);
});

// A gateway may repeat a GET, so only other methods change the store.
app.post("/", bodyLimit({ maxSize: BODY_BYTES_MAX }), async (context) => {
  const text = new URLSearchParams(await context.req.text()).get("text")?.trim();
  if (!text || text.length > TEXT_LENGTH_MAX) {
    return context.text(`A message needs 1 to ${TEXT_LENGTH_MAX} characters.\n`, 400);
  }

  // The store orders all writes, so no two visitors get the same number.
  const bucket = open("default");
  const number = increment(bucket, "count", BigInt(1));
  bucket.set(`entry/${number}`, encode(text));
  return context.redirect("/", 303);
});

app.delete("/:number{[0-9]{1,19}}", async (context) => {
  const token = variable("token");
  const sent = context.req.header("authorization") ?? "";
  if (!token || !(await timingSafeEqual(sent, `Bearer ${token}`))) {
    return context.text("This needs the owner's token.\n", 403);
  }

  open("default").delete(`entry/${context.req.param("number")}`);
  return context.text("Deleted.\n");
});

// jco attaches the error of a host's function as `payload`.
app.onError((error, context) => {
  if (error instanceof HTTPException) return error.getResponse();

  const isFromHost = "payload" in error;
  console.error(isFromHost ? JSON.stringify(error.payload) : error.stack);
  return context.text("The guest book is unavailable.\n", isFromHost ? 503 : 500);
});

addEventListener("fetch", (event) => event.respondWith(app.fetch(event.request)));
