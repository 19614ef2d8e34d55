// Sends one request to one node, and tells whether a request that has failed can have reached it.

import http from "node:http";
import https from "node:https";

/** A node closes a connection that is idle for 30 seconds. Closing it much earlier keeps a write from crossing that. */
const IDLE_MS_MAX = 4000;

/** A node has failed to serve a request that another node might serve. */
export class NodeError extends Error {
  /** @param {string} reason @param {{ mayBeApplied: boolean, cause?: unknown }} details */
  constructor(reason, details) {
    super(reason, details);
    this.mayBeApplied = details.mayBeApplied;
  }
}

/**
 * @typedef {object} Outgoing
 * @property {string} method
 * @property {Buffer} [body]
 * @property {Record<string, string>} [headers]
 * @property {AbortSignal} [signal]
 */

/**
 * In seconds: the time to connect, and the longest silence afterwards.
 * @typedef {{ connect: number, silence: number }} Timeouts
 */

/** @typedef {{ status: number, headers: http.IncomingHttpHeaders, chunks: AsyncIterable<Buffer> }} Stream */

export class Transport {
  #httpAgent;
  #httpsAgent;

  /** @param {import("node:tls").ConnectionOptions} [tls] */
  constructor(tls) {
    const pool = { keepAlive: true, timeout: IDLE_MS_MAX };
    this.#httpAgent = new http.Agent(pool);
    this.#httpsAgent = new https.Agent({ ...tls, ...pool });
  }

  close() {
    this.#httpAgent.destroy();
    this.#httpsAgent.destroy();
  }

  /**
   * Resolves once the response begins. A failure of the connection, also while the body is read, is a `NodeError`.
   * @type {(url: string, outgoing: Outgoing, timeouts: Timeouts) => Promise<Stream>}
   */
  async open(url, { method, body, headers, signal }, timeouts) {
    const isTls = url.startsWith("https:");
    const agent = isTls ? this.#httpsAgent : this.#httpAgent;
    const request = (isTls ? https : http).request(url, { method, headers, signal, agent });

    let hasConnected = false;
    /** @type {NodeJS.Timeout | undefined} */
    let timer;
    try {
      /** @type {http.IncomingMessage} */
      const response = await new Promise((resolve, reject) => {
        const timeOut = () => request.destroy(new Error("timed out"));
        const send = () => {
          hasConnected = true;
          clearTimeout(timer);
          timer = setTimeout(timeOut, 1000 * timeouts.silence);
          request.end(body);
        };

        request.on("response", resolve).on("error", reject);
        request.on("socket", (socket) => {
          timer = setTimeout(timeOut, 1000 * timeouts.connect);
          if (socket.connecting) socket.once(isTls ? "secureConnect" : "connect", send);
          else send();
        });
      });
      return { status: response.statusCode ?? 0, headers: response.headers, chunks: read(response, timeouts.silence) };
    } catch (cause) {
      throw connectionError(cause, hasConnected);
    } finally {
      clearTimeout(timer);
    }
  }
}

/**
 * Yields the body. Only the time spent waiting counts as silence, because the consumer of a watch may be slow.
 * @param {http.IncomingMessage} response @param {number} silenceSeconds
 */
async function* read(response, silenceSeconds) {
  const startTimer = () => setTimeout(() => response.destroy(new Error("timed out")), 1000 * silenceSeconds);
  let timer = startTimer();
  try {
    for await (const chunk of response) {
      clearTimeout(timer);
      yield chunk;
      timer = startTimer();
    }
  } catch (cause) {
    throw connectionError(cause, true);
  } finally {
    clearTimeout(timer);
  }
}

/** @param {any} cause @param {boolean} hasConnected */
function connectionError(cause, hasConnected) {
  // The error for a host with several addresses has no message.
  return new NodeError(cause.message.trim() || cause.code, { mayBeApplied: hasConnected, cause });
}
