// Calls the HTTP API for keys (docs/use/http.md). The Data view has no other access to data, so the server checks the
// caller's rights on every request.

import { fromArray, fromHex, fromJson, toArray, toHex } from "./bytes.js";

/** Longer than the server's own timeout, whose error says more. */
const TIMEOUT_MS = 20_000;

/** Throws unless the request succeeds. The error has a `status` if there was a response. */
async function request(url, options = {}) {
  const response = await fetch(url, { ...options, signal: AbortSignal.timeout(TIMEOUT_MS) }).catch(() => {
    throw new Error("the scheduler is not responding");
  });
  if (response.ok) return response;

  const body = await response.json().catch(() => ({}));
  const message = body.error ?? `the request failed with status ${response.status}`;
  throw Object.assign(new Error(message), { status: response.status });
}

/** Returns the names of the enabled keyspaces. */
export async function keyspaceNames() {
  const { keyspaces } = await (await request("pd/api/v2/keyspaces")).json();
  return keyspaces.filter(({ state }) => state === "ENABLED").map(({ name }) => name);
}

/** The raw or transactional keys of one keyspace. All keys and values are byte strings. */
export class Keys {
  /** `kind` is `raw` or `txn`. An empty `keyspace` means the default. */
  constructor(kind, keyspace) {
    this.kind = kind;
    this.keyspace = keyspace;
  }

  /** Keys are always parameters, because the browser would resolve `..` in a path. */
  #url(path, parameters = {}) {
    const query = Object.entries({ ...parameters, keyspace: this.keyspace })
      .filter(([, value]) => value)
      .map(([name, value]) => `${name}=${String(value).replace(/\W+/g, (bytes) => toHex(bytes, "%"))}`);
    return `kv/${path}?${query.join("&")}`;
  }

  /** Returns what the caller may use. */
  async access() {
    const response = await request(this.#url(`ranges/${this.kind}`));
    const { ranges, has_keyspaces } = await response.json();
    return {
      ranges: ranges.map(({ start, end }) => ({ start: fromJson(start), end: fromJson(end) })),
      hasKeyspaces: has_keyspaces,
      isReadOnly: response.headers.has("skerry-read-only"),
    };
  }

  /** Returns a map of the first pairs in a range, and the start of the next page or null. */
  async scan(range, limit) {
    const { items, cursor } = await (await request(this.#url(this.kind, { ...range, limit }))).json();
    return {
      pairs: new Map(items.map(({ key, value }) => [fromJson(key), fromJson(value)])),
      next: cursor ? fromHex(cursor) : null,
    };
  }

  /** Returns `{ value, tag, ttl }`, or null if the key does not exist. */
  async get(key) {
    try {
      const response = await request(this.#url(`${this.kind}/`, { key, with_ttl: this.kind === "raw" }));
      return {
        value: fromArray(new Uint8Array(await response.arrayBuffer())),
        tag: response.headers.get("etag"),
        ttl: Number(response.headers.get("skerry-ttl")),
      };
    } catch (error) {
      if (error.status === 404) return null;
      throw error;
    }
  }

  /** Returns the key's region, lock and versions. */
  async inspect(key) {
    return (await request(this.#url(`inspect/${this.kind}`, { key }))).json();
  }

  /** Writes `value`, or deletes with null. Fails with status 412 unless `get` would still return `expected`. */
  async compareAndSwap(key, expected, value) {
    await request(this.#url(`${this.kind}/`, { key }), {
      method: value === null ? "DELETE" : "PUT",
      headers: expected ? { "If-Match": expected.tag } : { "If-None-Match": "*" },
      body: value === null ? null : toArray(value),
    });
  }

  watchUrl(range) {
    return this.#url(`watch/${this.kind}`, range);
  }
}
