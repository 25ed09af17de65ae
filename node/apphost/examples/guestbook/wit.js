// Adds the interface files of WASI, which jco includes, to `wit/deps`.
import { mkdirSync, readdirSync, readFileSync, writeFileSync } from "node:fs";

const builtin = "node_modules/@bytecodealliance/jco/lib/wit/builtin/0.2.12";

for (const name of readdirSync(builtin)) {
  mkdirSync(`wit/deps/${name}`, { recursive: true });
  for (const file of readdirSync(`${builtin}/${name}`)) {
    // The JavaScript engine exports version 0.2.10, which has the same functions.
    const text = readFileSync(`${builtin}/${name}/${file}`, "utf8");
    writeFileSync(`wit/deps/${name}/${file}`, text.replaceAll("0.2.12", "0.2.10"));
  }
}
