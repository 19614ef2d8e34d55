// A watch that outlives its connections, by resuming from the token of the last event.
//
// A node would repeat the events that follow that token, so events without a token are held back until the next token
// arrives. A reload may be too large for that. It is passed on at once, and if it is interrupted, a snapshot replaces it.

import { Backoff, readAll, responseError } from "./cluster.js";
import { SkerryError } from "./errors.js";
import { Range, fromJson, toKey } from "./keys.js";
import { NodeError } from "./transport.js";

/** @import { WatchEvent, WatchOptions } from "../skerry.js" */
/** @import { Cluster } from "./cluster.js" */
/** @import { Stream } from "./transport.js" */

/** A node sends something at least every 15 seconds, so a connection that is silent for longer is broken. */
const SILENCE_S_MAX = 20;
/** How long a node may take to open a watch. */
const OPEN_TIMEOUT_S = 10;
/** A watch that was open gives up once it has failed to resume for this long. */
const RESUME_TIMEOUT_S = 60;

/** @type {(message: any, token: string | undefined) => WatchEvent} */
function toEvent({ type, ts, start, end, changes, pairs }, token) {
  const position = { timestamp: BigInt(ts), token };
  /** @param {any} item */
  const toPair = ({ key, value }) => [fromJson(key), value === null ? undefined : fromJson(value)];

  switch (type) {
    case "commit":
      return { type, ...position, changes: changes.map(toPair) };
    case "delete_range":
      return { type: "deleteRange", ...position, start: fromJson(start), end: fromJson(end) };
    case "reload":
      return { type, ...position, start: fromJson(start), end: fromJson(end), pairs: pairs.map(toPair) };
    case "checkpoint":
      return { type, ...position };
    default:
      throw new SkerryError(`this package does not know events of the type ${type}; upgrade it`);
  }
}

/**
 * Yields each complete server-sent event with its token, and throws the error that ends the stream.
 * @param {Stream} stream
 */
async function* messages(stream) {
  if (stream.status !== 200) throw responseError(stream.status, String(await readAll(stream)));

  const decoder = new TextDecoder();
  let unfinished = "";
  for await (const chunk of stream.chunks) {
    unfinished += decoder.decode(chunk, { stream: true });
    if (!chunk.includes("\n")) continue;

    const frames = unfinished.split("\n\n");
    unfinished = frames.pop() ?? "";
    for (const frame of frames) {
      const lines = frame.split("\n");
      /** @param {string} label */
      const field = (label) => lines.find((line) => line.startsWith(label))?.slice(label.length);
      const data = field("data: ");
      if (data === undefined) continue;

      const message = JSON.parse(data);
      if (message.type === "error") throw responseError(message.status, data);
      yield { message, token: field("id: ") };
    }
  }
  throw new NodeError("the node has ended the watch", { mayBeApplied: false });
}

/**
 * Yields `undefined` once the watch is open, and then its events.
 * @type {(cluster: Cluster, options: WatchOptions) => AsyncGenerator<WatchEvent | undefined, void>}
 */
export async function* watch(cluster, { since = "now", name, signal, ...keys }) {
  const headers = name === undefined ? undefined : { "Skerry-Watch-Name": name };
  const range = Range.of(keys);
  let from = toKey(String(since));
  let backoff = new Backoff(cluster.timeout);
  let hasOpened = false;
  while (true) {
    const node = cluster.node;
    const request = { method: "GET", path: "watch/txn", query: { ...range, from }, headers, signal };
    const heldBack = [];
    let hasProgressed = false;
    try {
      await cluster.probe(node, backoff, signal);
      const stream = await cluster.open(node, request, OPEN_TIMEOUT_S, {
        connect: SILENCE_S_MAX,
        silence: SILENCE_S_MAX,
      });
      for await (const { message, token } of messages(stream)) {
        if (message.type === "start") {
          from = token ?? "snapshot";
          if (hasOpened) continue;
          hasOpened = true;
          hasProgressed = true;
          yield undefined;
          continue;
        }

        heldBack.push(toEvent(message, token));
        if (token !== undefined || message.type === "reload") {
          from = token ?? "snapshot";
          hasProgressed = true;
          yield* heldBack.splice(0);
        }
      }
    } catch (error) {
      signal?.throwIfAborted();
      if (hasProgressed) backoff = new Backoff(RESUME_TIMEOUT_S);
      await cluster.failOver(node, error, backoff);
    }
  }
}
