// Two real nodes on loopback. `NODE_PROGRAM` is the path of opus-node.

import { execFile, spawn } from "node:child_process";
import { once } from "node:events";
import fs from "node:fs";
import os from "node:os";
import { setTimeout as sleep } from "node:timers/promises";
import { promisify } from "node:util";
import { OpusError, connect } from "opus-ipc";

// Only a hang reaches it.
export const TIMEOUT_S = 30 * Number(process.env.OPUS_TIME_FACTOR ?? 1);
export const COMPLETE = "[sla]\nreliability = 1.0\n";
export const TIMED = "[sla]\nreliability = 0.99\ndeadline_ms = 5000\n";

/** Returns the first truthy result of `check`, which may fail while a node starts. */
export async function eventually(check) {
  let cause;
  for (const began = performance.now(); performance.now() - began < TIMEOUT_S * 1000; ) {
    try {
      const result = await check();
      if (result) return result;
    } catch (error) {
      if (!(error instanceof OpusError)) throw error;
      cause = error;
    }
    await sleep(50);
  }
  throw new Error("timed out", { cause });
}

/** Node `a` stays up, and node `b` may be restarted. */
export class Lab {
  #dir = fs.mkdtempSync(`${os.tmpdir()}/opus-`);
  #options = { cwd: this.#dir, env: { HOME: this.#dir } };
  #nodes = new Map();
  #flags = [];
  #apps = 0;

  async open() {
    process.on("exit", () => {
      for (const node of this.#nodes.values()) node.kill("SIGKILL");
      fs.rmSync(this.#dir, { recursive: true, maxRetries: 3 });
    });
    this.#flags = ["--bootstrap", await this.start("a")];
    await this.run("id new --out owner.key");
    return this;
  }

  socket(name) {
    return `${this.#dir}/${name}.sock`;
  }

  async run(line) {
    const run = promisify(execFile);
    return (await run(process.env.NODE_PROGRAM, line.split(" "), this.#options)).stdout;
  }

  /** Starts a node unless it is running. Returns its address. */
  async start(name) {
    if (!this.#nodes.has(name)) {
      const line = `run --data-dir ${name} --socket ${name}.sock --listen /ip4/127.0.0.1/tcp/0`;
      const args = [...line.split(" "), "--no-mdns", ...this.#flags];
      const node = spawn(process.env.NODE_PROGRAM, args, { ...this.#options, stdio: "ignore" });
      this.#nodes.set(name, node);
      node.unref();
    }
    return eventually(async () => (await this.call(name, "node.status")).listen[0]);
  }

  async kill(name) {
    const node = this.#nodes.get(name);
    this.#nodes.delete(name);
    node.ref();
    node.kill("SIGKILL");
    await once(node, "exit");
  }

  /** Runs `body` while the node is stopped. */
  async paused(name, body) {
    const node = this.#nodes.get(name);
    node.kill("SIGSTOP");
    await eventually(() => fs.readFileSync(`/proc/${node.pid}/stat`, "utf8").includes(") T "));
    await body().finally(() => node.kill("SIGCONT"));
  }

  async call(name, method, params) {
    const node = await connect(this.socket(name));
    return node.call(method, params).finally(() => node.close());
  }

  /** Deploys a new application, waits until both nodes know it, and returns its short name. */
  async deploy(kind, tables = "") {
    const name = `app${this.#apps++}`;
    const access = tables.includes("access") ? "" : '\n[access]\nsend = "any"\nserve = "any"\n';
    const spec = `name = "${name}"\nkind = "${kind}"\nversion = 1\n${tables}${access}`;
    fs.writeFileSync(`${this.#dir}/${name}.toml`, spec);
    await this.run(`app sign ${name}.toml --key owner.key --out ${name}.app`);
    const { app } = JSON.parse(await this.run(`--socket a.sock app deploy ${name}.app --json`));
    await eventually(() => this.call("b", "app.show", { app }));
    return name;
  }
}
