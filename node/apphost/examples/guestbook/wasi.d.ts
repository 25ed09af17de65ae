// The types of what app.js gets from its host, for editors and tsc. `jco types` generates them all.

declare module "wasi:config/store@0.2.0-rc.1" {
  export function get(key: string): string | undefined;
}

declare module "wasi:keyvalue/store@0.2.0-draft2" {
  export interface Bucket {
    get(key: string): Uint8Array | undefined;
    set(key: string, value: Uint8Array): void;
    delete(key: string): void;
  }

  export function open(name: string): Bucket;
}

declare module "wasi:keyvalue/atomics@0.2.0-draft2" {
  import type { Bucket } from "wasi:keyvalue/store@0.2.0-draft2";

  export function increment(bucket: Bucket, key: string, delta: bigint): bigint;
}

declare module "wasi:keyvalue/batch@0.2.0-draft2" {
  import type { Bucket } from "wasi:keyvalue/store@0.2.0-draft2";

  export function getMany(bucket: Bucket, keys: string[]): [string, Uint8Array | undefined][];
}

interface WindowEventMap {
  fetch: Event & { request: Request; respondWith(response: Response | Promise<Response>): void };
}
