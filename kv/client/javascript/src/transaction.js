// A transaction that spans requests, without state on any node.
//
// The first read fixes the snapshot. Writes are buffered, and laid over what later reads return. The commit sends them
// with the keys and ranges that the caller has seen, and the node applies them only if those are unchanged.

import { post } from "./cluster.js";
import { ClosedError, InvalidRequestError, TooLargeError } from "./errors.js";
import { Range, checkOptions, fromJson, keyBytes, keyToJson, toBuffer, toJson, toKey } from "./keys.js";

/** @import * as api from "../skerry.js" */
/** @import { Cluster, Request, Response } from "./cluster.js" */
/** @import { JsonBytes, Key } from "./keys.js" */

/**
 * A new value, a deletion, or an amount to add to the stored value.
 * @typedef {Buffer | undefined | bigint} Write
 */

/**
 * `seen` is the part of the range that the caller has seen so far.
 * @typedef {{ range: Range, limit: number, reverse: boolean, keysOnly: boolean, seen?: Range }} Scan
 */

/** The most keys in one page of a scan, or in one request of `getMany`. */
const PAGE_KEYS_MAX = 1000;

/** @param {number | bigint} delta */
export function toDelta(delta) {
  if (typeof delta !== "bigint" && !Number.isSafeInteger(delta)) {
    throw new TypeError("delta must be a safe integer or a bigint");
  }
  return BigInt(delta);
}

/** Returns a key's value after a write. @param {Write} write @param {Buffer | undefined} stored */
function apply(write, stored) {
  if (typeof write !== "bigint") return write && Buffer.from(write);

  const text = stored?.toString() ?? "0";
  if (!/^[+-]?[0-9]+$/.test(text)) throw new InvalidRequestError("cannot add to a value that is not a decimal number");
  const sum = BigInt(text) + write;
  if (sum !== BigInt.asIntN(64, sum)) throw new InvalidRequestError("the sum does not fit into 64 bits");
  return Buffer.from(String(sum));
}

/** Returns a write as JSON. `JSON.stringify` cannot write a number of 64 bits. @param {Key} key @param {Write} write */
export function operation(key, write) {
  if (typeof write === "bigint") return `{"op":"add","key":${JSON.stringify(keyToJson(key))},"delta":${write}}`;
  if (write === undefined) return JSON.stringify({ op: "delete", key: keyToJson(key) });
  return JSON.stringify({ op: "put", key: keyToJson(key), value: toJson(write) });
}

export class Transaction {
  #cluster;
  /** @type {string | undefined} */
  #snapshot;
  /** @type {Map<Key, Write>} */
  #writes = new Map();
  /** @type {Set<Key>} */
  #readKeys = new Set();
  /** @type {Scan[]} */
  #scans = [];
  /** What the caller concludes from a failed read cannot be validated, so it prevents the commit. @type {unknown} */
  #readError;
  #pendingReads = 0;
  #hasEnded = false;

  /** @param {Cluster} cluster */
  constructor(cluster) {
    this.#cluster = cluster;
  }

  /**
   * Runs `work` in a new transaction, which has ended when this returns. The caller may then commit it.
   * @template T
   * @param {Cluster} cluster
   * @param {"serializable" | "snapshot"} isolation
   * @param {(txn: Transaction) => T | Promise<T>} work
   */
  static async run(cluster, isolation, work) {
    const txn = new Transaction(cluster);
    try {
      const result = await work(txn);
      return { result, commit: (/** @type {number} */ timeout) => txn.#commit(isolation, timeout) };
    } finally {
      txn.#hasEnded = true;
    }
  }

  /** @type {api.Transaction["get"]} */
  async get(key) {
    const [value] = await this.getMany([key]);
    return value;
  }

  /** @type {api.Transaction["getMany"]} */
  async getMany(keys) {
    this.#checkOpen();
    const wanted = keys.map(toKey);
    const writes = new Map(wanted.filter((key) => this.#writes.has(key)).map((key) => [key, this.#writes.get(key)]));
    const unknown = [...new Set(wanted)].filter((key) => !writes.has(key) || typeof writes.get(key) === "bigint");

    try {
      const values = await this.#fetch(unknown);
      const stored = new Map(unknown.map((key, index) => [key, values[index]]));
      for (const key of unknown) this.#readKeys.add(key);
      return wanted.map((key) => (writes.has(key) ? apply(writes.get(key), stored.get(key)) : stored.get(key)));
    } catch (error) {
      this.#readError = error;
      throw error;
    }
  }

  /** @type {api.Transaction["scan"]} */
  scan(options = {}) {
    this.#checkOpen();
    checkOptions("scan", options, ["prefix", "start", "end", "limit", "reverse", "keysOnly"]);
    const { limit = Infinity, reverse, keysOnly } = options;
    if (limit < 0 || Math.floor(limit) !== limit)
      throw new RangeError("limit must be a whole number, and not negative");

    const scan = { range: Range.of(options), limit, reverse: Boolean(reverse), keysOnly: Boolean(keysOnly) };
    this.#scans.push(scan);
    return this.#iterate(scan, new Map([...this.#writes].filter(([key]) => scan.range.contains(key))));
  }

  /** @type {api.Transaction["put"]} */
  put(key, value) {
    this.#checkOpen();
    this.#writes.set(toKey(key), toBuffer(value));
  }

  /** @type {api.Transaction["delete"]} */
  delete(key) {
    this.#checkOpen();
    this.#writes.set(toKey(key), undefined);
  }

  /** @type {api.Transaction["add"]} */
  add(key, delta) {
    this.#checkOpen();
    const target = toKey(key);
    const earlier = this.#writes.has(target) ? this.#writes.get(target) : 0n;
    this.#writes.set(target, typeof earlier === "bigint" ? earlier + toDelta(delta) : apply(toDelta(delta), earlier));
  }

  #checkOpen() {
    if (this.#hasEnded) {
      throw new ClosedError("the transaction has ended; use it only inside the function that received it");
    }
  }

  /**
   * Sends a read at the snapshot. Of concurrent first reads, one fixes the snapshot and the others repeat.
   * @type {(request: Request) => Promise<Response>}
   */
  async #read(request) {
    while (true) {
      const at = this.#snapshot;
      this.#pendingReads++;
      const call = this.#cluster.call({ ...request, query: { ...request.query, at } });
      const response = await call.finally(() => this.#pendingReads--);
      this.#checkOpen();
      this.#snapshot ??= response.timestamp;
      if (at !== undefined || response.timestamp === this.#snapshot) return response;
    }
  }

  /**
   * Returns the values in the snapshot. Halves a list whose keys or values do not fit into one request.
   * @type {(keys: Key[]) => Promise<(Buffer | undefined)[]>}
   */
  async #fetch(keys) {
    if (keys.length === 0) return [];
    if (keys.length === 1) {
      // In a path, HTTP libraries and proxies would rewrite keys such as `..`.
      const { status, body } = await this.#read({ method: "GET", path: "txn/", query: { key: keys[0] } });
      return [status === 404 ? undefined : body];
    }

    if (keys.length <= PAGE_KEYS_MAX) {
      try {
        const gets = keys.map((key) => ({ op: "get", key: keyToJson(key) }));
        const { body } = await this.#read(post(JSON.stringify({ then: gets })));
        /** @type {(JsonBytes | null)[]} */
        const values = JSON.parse(body.toString()).values;
        return values.map((value) => (value === null ? undefined : fromJson(value)));
      } catch (error) {
        if (!(error instanceof TooLargeError)) throw error;
      }
    }
    const middle = Math.floor(keys.length / 2);
    return [...(await this.#fetch(keys.slice(0, middle))), ...(await this.#fetch(keys.slice(middle)))];
  }

  /**
   * Yields the result of a scan, and records how far the caller has come before it sees each pair.
   * @type {(scan: Scan, writes: Map<Key, Write>) => AsyncGenerator<api.Pair, void>}
   */
  async *#iterate(scan, writes) {
    this.#checkOpen();
    if (scan.limit === 0 || scan.range.isEmpty()) return;

    let count = 0;
    try {
      for await (let [key, value] of this.#merge(scan, writes)) {
        if (writes.has(key)) {
          const isValueNeedless = scan.keysOnly && writes.get(key) !== undefined;
          value = isValueNeedless ? Buffer.alloc(0) : apply(writes.get(key), value);
        }
        if (value === undefined) continue;

        scan.seen = scan.range.through(key, scan.reverse);
        yield [keyBytes(key), value];
        this.#checkOpen();
        if (++count === scan.limit) return;
      }
      scan.seen = scan.range;
    } catch (error) {
      this.#readError = error;
      throw error;
    }
  }

  /**
   * Yields each key that is stored or written, in the order of the scan, with its stored value.
   * @type {(scan: Scan, writes: Map<Key, Write>) => AsyncGenerator<[Key, Buffer | undefined], void>}
   */
  async *#merge({ range, limit, reverse, keysOnly }, writes) {
    const written = [...writes.keys()].sort();
    if (reverse) written.reverse();
    /** @type {(key: Key, other: Key) => boolean} */
    const precedes = (key, other) => (reverse ? key > other : key < other);
    // Each write may hide one stored key.
    const query = { ...range, limit: Math.min(limit + writes.size, PAGE_KEYS_MAX), reverse, keys_only: keysOnly };

    let next = 0;
    let cursor;
    do {
      const { body } = await this.#read({ method: "GET", path: "txn", query: { ...query, cursor } });
      /** @type {{ items: { key: JsonBytes, value?: JsonBytes }[], cursor?: string }} */
      const page = JSON.parse(body.toString());
      for (const item of page.items) {
        const key = toKey(fromJson(item.key));
        while (next < written.length && precedes(written[next], key)) yield [written[next++], undefined];
        if (written[next] === key) next++;
        yield [key, fromJson(item.value ?? "")];
      }
      cursor = page.cursor;
    } while (cursor !== undefined);

    for (const key of written.slice(next)) yield [key, undefined];
  }

  /** @param {"serializable" | "snapshot"} isolation @param {number} timeout */
  async #commit(isolation, timeout) {
    // The writes that would follow such a read are missing, as after `forEach(async ...)`.
    if (this.#pendingReads > 0) throw new InvalidRequestError("the transaction did not await all of its reads");
    if (this.#writes.size === 0) return;
    if (this.#readError !== undefined) throw this.#readError;

    const operations = [...this.#writes].map(([key, write]) => operation(key, write));
    const read = this.#snapshot === undefined ? "" : `"read":[${this.#mustBeUnchanged(isolation)}],`;
    const request = post(`{${read}"then":[${operations}]}`, { at: this.#snapshot, writes: true });
    await this.#cluster.call(request, timeout);
  }

  /** Returns the entries of `read` as JSON. @param {"serializable" | "snapshot"} isolation */
  #mustBeUnchanged(isolation) {
    const keys = isolation === "snapshot" ? this.#writes.keys() : this.#readKeys;
    const entries = new Set([...keys].map((key) => JSON.stringify({ key: keyToJson(key) })));
    for (const { seen, keysOnly } of isolation === "snapshot" ? [] : this.#scans) {
      if (seen)
        entries.add(JSON.stringify({ start: keyToJson(seen.start), end: keyToJson(seen.end), keys_only: keysOnly }));
    }
    return [...entries];
  }
}
