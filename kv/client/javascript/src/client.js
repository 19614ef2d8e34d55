// The client. skerry.d.ts documents its methods.

import { Backoff, Cluster, post } from "./cluster.js";
import { ConflictError } from "./errors.js";
import { checkOptions, toBuffer, toKey } from "./keys.js";
import { Transaction, operation, toDelta } from "./transaction.js";
import { Transport } from "./transport.js";
import { watch } from "./watch.js";

/** @import * as api from "../skerry.js" */

/** @param {string | readonly string[]} nodes @param {boolean} hasTls */
function nodeUrls(nodes, hasTls) {
  const scheme = hasTls ? "https://" : "http://";
  const addresses = typeof nodes === "string" ? nodes.split(",") : nodes;
  const urls = addresses.map((node) => new URL(node.includes("://") ? node : scheme + node).href.replace(/\/+$/, ""));
  if (urls.length === 0) throw new TypeError("a client needs the address of at least one node");
  for (const url of urls) {
    if (!url.startsWith(scheme) && !url.startsWith("https://")) throw new TypeError(`${url} must begin with ${scheme}`);
  }
  return [...new Set(urls)];
}

export class Client {
  #cluster;

  /** @param {string | readonly string[]} nodes @param {api.ClientOptions} [options] */
  constructor(nodes, { timeout = 10, keyspace, tls } = {}) {
    if (!(Number.isFinite(timeout) && timeout > 0))
      throw new RangeError("timeout must be a positive number of seconds");
    const urls = nodeUrls(nodes, tls !== undefined);
    this.#cluster = new Cluster(new Transport(tls), urls, keyspace && toKey(keyspace), timeout);
  }

  /** @type {api.Client["close"]} */
  close() {
    this.#cluster.close();
  }

  /** @type {api.Client["get"]} */
  get(key) {
    return new Transaction(this.#cluster).get(key);
  }

  /** @type {api.Client["getMany"]} */
  getMany(keys) {
    return new Transaction(this.#cluster).getMany(keys);
  }

  /** @type {api.Client["scan"]} */
  scan(options) {
    return new Transaction(this.#cluster).scan(options);
  }

  /** @type {api.Client["put"]} */
  async put(key, value) {
    const query = { key: toKey(key) };
    await this.#cluster.call({ method: "PUT", path: "txn/", query, body: toBuffer(value), writes: true });
  }

  /** @type {api.Client["delete"]} */
  async delete(key) {
    await this.#cluster.call({ method: "DELETE", path: "txn/", query: { key: toKey(key) }, writes: true });
  }

  /** @type {api.Client["add"]} */
  async add(key, delta) {
    const request = post(`{"then":[${operation(toKey(key), toDelta(delta))}]}`, { writes: true });
    const { body } = await this.#cluster.call(request);
    return BigInt(JSON.parse(body.toString()).values[0]);
  }

  /** @type {api.Client["transaction"]} */
  async transaction(work, { isolation = "serializable", timeout = this.#cluster.timeout } = {}) {
    if (isolation !== "serializable" && isolation !== "snapshot") {
      throw new TypeError('isolation must be "serializable" or "snapshot"');
    }

    let backoff;
    while (true) {
      const { result, commit } = await Transaction.run(this.#cluster, isolation, work);
      try {
        await commit(timeout);
        return result;
      } catch (error) {
        // The timeout counts from the first conflict, however long the work takes.
        backoff ??= new Backoff(timeout);
        if (!(error instanceof ConflictError)) throw error;
        // The cluster reports a conflict on a key when it is this client's turn, which a pause would waste.
        const hasTurn = error.key !== undefined && backoff.timeLeft() > 0;
        if (!(hasTurn || (await backoff.pause()))) throw error;
      }
    }
  }

  /** @type {api.Client["watch"]} */
  async watch(options = {}) {
    checkOptions("watch", options, ["prefix", "start", "end", "since", "name", "signal"]);
    const events = watch(this.#cluster, options);
    // Wait until the watch is open, so that it sees every later write.
    await events.next();
    return /** @type {AsyncGenerator<api.WatchEvent, void>} */ (events);
  }
}
