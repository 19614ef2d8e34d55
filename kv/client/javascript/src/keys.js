// Keys, values and ranges, and their form in JSON and URLs.
//
// Inside the package, a key is a string with one character for each byte. Unlike buffers, such strings work in maps
// and sets, and `<` orders them as the cluster does.

/** @import { Data, RangeOptions } from "../skerry.js" */
/** @typedef {string} Key */
/** @typedef {string | { base64: string }} JsonBytes */

/** Returns a copy, so that the caller may reuse its buffer. @param {Data} data */
export function toBuffer(data) {
  if (typeof data !== "string" && !(data instanceof Uint8Array)) {
    throw new TypeError("a key or value must be a string, a Buffer or a Uint8Array");
  }
  return Buffer.from(data);
}

/** @type {(data: Data) => Key} */
export const toKey = (data) => toBuffer(data).toString("latin1");

/** @type {(key: Key) => Buffer} */
export const keyBytes = (key) => Buffer.from(key, "latin1");

/** @type {(bytes: Buffer) => JsonBytes} */
export function toJson(bytes) {
  const text = bytes.toString("latin1");
  return /[^ -~]/.test(text) ? { base64: bytes.toString("base64") } : text;
}

/** @type {(key: Key) => JsonBytes} */
export const keyToJson = (key) => toJson(keyBytes(key));

/** @type {(json: JsonBytes) => Buffer} */
export const fromJson = (json) => (typeof json === "string" ? Buffer.from(json) : Buffer.from(json.base64, "base64"));

/** `encodeURIComponent` and `URLSearchParams` can encode only UTF-8. @param {Key} key */
export function percentEncode(key) {
  return key.replace(/[^\w.-]/g, (byte) => `%${byte.charCodeAt(0).toString(16).padStart(2, "0")}`);
}

/**
 * Refuses a key in place of the options, and a misspelled option. Either would otherwise select all keys.
 * @type {(method: string, options: object, names: string[]) => void}
 */
export function checkOptions(method, options, names) {
  const isObject = typeof options === "object" && !(options instanceof Uint8Array);
  if (!isObject || Object.keys(options).some((name) => !names.includes(name))) {
    throw new TypeError(`${method} takes these options: { ${names.join(", ")} }`);
  }
}

/** The keys from `start` up to, but without, `end`. An empty `end` is unbounded. */
export class Range {
  /** @param {Key} start @param {Key} end */
  constructor(start, end) {
    this.start = start;
    this.end = end;
  }

  /** @param {RangeOptions} options */
  static of({ start = "", end = "", prefix = "" }) {
    const stem = toKey(prefix).replace(/\xff+$/, "");
    const prefixEnd = stem && stem.slice(0, -1) + String.fromCharCode(stem.charCodeAt(stem.length - 1) + 1);
    const starts = [toKey(start), toKey(prefix)].sort();
    const ends = [toKey(end), prefixEnd].filter((bound) => bound !== "").sort();
    return new Range(starts[1], ends[0] ?? "");
  }

  /** @param {Key} key */
  contains(key) {
    return this.start <= key && (this.end === "" || key < this.end);
  }

  isEmpty() {
    return !this.contains(this.start);
  }

  /** Returns the part that a scan has covered once it has returned `key`. @param {Key} key @param {boolean} reverse */
  through(key, reverse) {
    return reverse ? new Range(key, this.end) : new Range(this.start, `${key}\0`);
  }
}
