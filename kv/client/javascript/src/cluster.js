// Sends each request to a node that works, and decides what a failure means.
//
// All requests go to one node until it fails, and then to the next. A read is repeated after any failure of a node. A
// write is repeated only if it certainly was not applied, so it must not be what discovers a broken node: unless the
// node has just responded, an empty transaction goes first. That finds a node that hangs, is cut off, is too old,
// refuses the certificate or has closed its connections, while it is still safe to try another.

import { setTimeout as sleep } from "node:timers/promises";

import * as errors from "./errors.js";
import { fromJson, percentEncode } from "./keys.js";
import { NodeError } from "./transport.js";

/** @import { Outgoing, Stream, Timeouts, Transport } from "./transport.js" */
/** @typedef {Record<string, import("./keys.js").Key | number | boolean | undefined>} Query */
/** @typedef {Outgoing & { path: string, query?: Query, writes?: boolean }} Request */
/** @typedef {{ status: number, timestamp: string, body: Buffer }} Response */

// The limits of a node. It may close the connection of a larger request, which would leave the outcome unknown.
const BODY_BYTES_MAX = 4 << 20;
const URL_BYTES_MAX = 65_000;
const NODE_TIMEOUT_S_MAX = 60;
/** Further requests wait, so that a large `Promise.all` does not open a connection for each. */
const CONCURRENT_REQUESTS_MAX = 64;
/** How long after a response a node is trusted with a write. */
const TRUST_S = 1;
/** How long after a write's timeout the node's response may take. It says whether the write was applied. */
const WRITE_GRACE_S = 2;
/** The last attempt gets at least this long, so that it fails for a better reason than a lack of time. */
const ATTEMPT_S_MIN = 0.5;
const FIRST_PAUSE_S = 0.01;
const PAUSE_S_MAX = 1;

/** @type {Record<number, typeof errors.SkerryError>} */
const ERRORS = {
  400: errors.InvalidRequestError,
  403: errors.ForbiddenError,
  409: errors.ConflictError,
  410: errors.TooOldError,
  413: errors.TooLargeError,
  414: errors.TooLargeError,
  507: errors.StorageFullError,
};
const OLD_NODE = "it does not run a version of Skerry after 0.2.0, which this package needs";

const now = () => performance.now() / 1000;

/**
 * Returns the request that runs a transaction on a node.
 * @type {(json: string, options?: { at?: string, writes?: boolean }) => Request}
 */
export function post(json, { at, writes } = {}) {
  return { method: "POST", path: "txn", query: { at }, body: Buffer.from(json), writes };
}

/** @param {Stream} stream */
export async function readAll(stream) {
  const chunks = [];
  for await (const chunk of stream.chunks) chunks.push(chunk);
  return Buffer.concat(chunks);
}

/** Interprets an unsuccessful response, which may come from a proxy. @param {number} status @param {string} body */
export function responseError(status, body) {
  let details;
  try {
    details = JSON.parse(body);
  } catch {}
  // Only Skerry's own 503 promises that nothing was written. Some proxies send one when they lose a response.
  const isFromSkerry = typeof details?.error === "string";
  const message = isFromSkerry ? details.error : `status ${status}: ${body.slice(0, 200).trim()}`;

  if (status >= 500 && !(isFromSkerry && [500, 503, 507].includes(status))) {
    return new NodeError(message, { mayBeApplied: true });
  }
  if ([408, 429, 503].includes(status)) return new NodeError(message, { mayBeApplied: false });
  if (status === 400 && message.includes("no parameter 'at'")) return new NodeError(OLD_NODE, { mayBeApplied: false });

  const error = new (ERRORS[status] ?? errors.SkerryError)(message);
  if (error instanceof errors.ConflictError && details?.key !== undefined) error.key = fromJson(details.key);
  return error;
}

/** Paces the attempts of one operation until its time is up. */
export class Backoff {
  #deadline;
  #pause = FIRST_PAUSE_S;
  /** The reason for the last failure of each node. @type {Map<string, string>} */
  failures = new Map();

  /** @param {number} timeout */
  constructor(timeout) {
    this.#deadline = now() + timeout;
  }

  timeLeft() {
    return this.#deadline - now();
  }

  /** Sleeps for a random and growing time. Returns whether another attempt may follow. */
  async pause() {
    const timeLeft = this.timeLeft();
    if (timeLeft <= 0) return false;

    await sleep(1000 * Math.min(Math.random() * this.#pause, timeLeft));
    this.#pause = Math.min(2 * this.#pause, PAUSE_S_MAX);
    return true;
  }
}

/** The nodes of a cluster, of which `node` is in use. */
export class Cluster {
  #transport;
  #nodes;
  #keyspace;
  /** @type {Map<string, number>} */
  #trustedUntil = new Map();
  #freeSlots = CONCURRENT_REQUESTS_MAX;
  /** @type {((value?: unknown) => void)[]} */
  #waitingForSlot = [];
  #isClosed = false;

  /** @param {Transport} transport @param {string[]} nodes @param {string | undefined} keyspace @param {number} timeout */
  constructor(transport, nodes, keyspace, timeout) {
    this.#transport = transport;
    this.#nodes = nodes;
    this.#keyspace = keyspace;
    this.timeout = timeout;
    this.node = nodes[0];
  }

  close() {
    this.#isClosed = true;
    this.#transport.close();
  }

  /**
   * Returns the successful response of some node. For a get, that includes the 404 of a missing key.
   * `timeout` can give the request more time than the client does.
   * @param {Request} request
   */
  async call(request, timeout = 0) {
    if (this.#freeSlots > 0) this.#freeSlots--;
    else await new Promise((resolve) => this.#waitingForSlot.push(resolve));

    try {
      const backoff = new Backoff(Math.max(timeout, this.timeout));
      while (true) {
        const node = this.node;
        try {
          return await (request.writes ? this.#write(node, request, backoff) : this.#read(node, request, backoff));
        } catch (error) {
          await this.failOver(node, error, backoff);
        }
      }
    } finally {
      const next = this.#waitingForSlot.shift();
      if (next) next();
      else this.#freeSlots++;
    }
  }

  /**
   * Throws a `NodeError` unless the node has just responded, or does so now.
   * @type {(node: string, backoff: Backoff, signal?: AbortSignal) => Promise<void>}
   */
  async probe(node, backoff, signal) {
    if (now() >= (this.#trustedUntil.get(node) ?? 0)) await this.#read(node, { ...post("{}"), signal }, backoff);
  }

  /**
   * Prepares another attempt after `node` has failed. Throws if another node would not help, or the time is up.
   * @type {(node: string, error: unknown, backoff: Backoff) => Promise<void>}
   */
  async failOver(node, error, backoff) {
    if (!(error instanceof NodeError)) throw error;

    this.#leave(node);
    backoff.failures.set(node, error.message);
    if (!(await backoff.pause())) {
      const reasons = [...backoff.failures].map(([node, reason]) => `${node}: ${reason}`).join("; ");
      throw new errors.UnavailableError(`no node served the request in time (${reasons})`, { cause: error });
    }
  }

  /**
   * Sends a request once.
   * @type {(node: string, request: Request, nodeTimeout: number, timeouts: Timeouts) => Promise<Stream>}
   */
  async open(node, request, nodeTimeout, timeouts) {
    if (this.#isClosed) throw new errors.ClosedError("the client is closed");

    const timeout = Math.min(Math.ceil(nodeTimeout), NODE_TIMEOUT_S_MAX);
    const parameters = Object.entries({ ...request.query, keyspace: this.#keyspace, timeout })
      .filter(([, value]) => value !== undefined)
      .map(([name, value]) => `${name}=${percentEncode(String(value))}`);
    const url = `${node}/kv/${request.path}?${parameters.join("&")}`;
    if (url.length > URL_BYTES_MAX) throw new errors.TooLargeError("the key is too long for a URL");
    if (request.body && request.body.length > BODY_BYTES_MAX) {
      throw new errors.TooLargeError(
        `the request has ${request.body.length} bytes, and the limit is 4 MiB; split it up`,
      );
    }
    return this.#transport.open(url, request, timeouts);
  }

  /** @param {string} node */
  #leave(node) {
    this.#trustedUntil.delete(node);
    // Concurrent requests that fail on one node move on only once.
    if (this.node === node) this.node = this.#nodes[(this.#nodes.indexOf(node) + 1) % this.#nodes.length];
  }

  /** Returns how long to wait for a node, so that there is time for two others. @param {Backoff} backoff */
  #attemptTimeout(backoff) {
    const share = this.timeout / Math.min(this.#nodes.length, 3);
    return Math.min(share, Math.max(backoff.timeLeft(), ATTEMPT_S_MIN), NODE_TIMEOUT_S_MAX);
  }

  /** @type {(node: string, request: Request, backoff: Backoff) => Promise<Response>} */
  #read(node, request, backoff) {
    const timeout = this.#attemptTimeout(backoff);
    return this.#exchange(node, request, timeout, { connect: timeout, silence: timeout });
  }

  /** @type {(node: string, request: Request, backoff: Backoff) => Promise<Response>} */
  async #write(node, request, backoff) {
    await this.probe(node, backoff);

    const nodeTimeout = Math.max(Math.ceil(Math.min(backoff.timeLeft(), NODE_TIMEOUT_S_MAX)), 1);
    const timeouts = { connect: this.#attemptTimeout(backoff), silence: nodeTimeout + WRITE_GRACE_S };
    try {
      return await this.#exchange(node, request, nodeTimeout, timeouts);
    } catch (error) {
      if (!(error instanceof NodeError && error.mayBeApplied)) throw error;
      this.#leave(node);
      const message = `the write may or may not have been applied (${node}: ${error.message})`;
      throw new errors.UnknownOutcomeError(message, { cause: error });
    }
  }

  /** @type {(node: string, request: Request, nodeTimeout: number, timeouts: Timeouts) => Promise<Response>} */
  async #exchange(node, request, nodeTimeout, timeouts) {
    const stream = await this.open(node, request, nodeTimeout, timeouts);
    const { status } = stream;
    const body = await readAll(stream);

    const isMissingKey = request.method === "GET" && status === 404;
    if (status !== 200 && status !== 204 && !isMissingKey) throw responseError(status, body.toString());
    const timestamp = stream.headers["skerry-timestamp"];
    if (typeof timestamp !== "string") throw new NodeError(OLD_NODE, { mayBeApplied: true });

    this.#trustedUntil.set(node, now() + TRUST_S);
    return { status, timestamp, body };
  }
}
