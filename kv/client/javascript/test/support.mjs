// What the tests share. tests/tests/processes/languages/packages.rs starts their clusters, and runs them.

import { randomUUID } from "node:crypto";
import { once } from "node:events";
import http from "node:http";
import { buffer } from "node:stream/consumers";

import { Client } from "skerry";

export const NODES = process.env.SKERRY_NODES.split(",");
/** Nothing listens on this privileged port. */
export const DEAD_NODE = "http://127.0.0.1:1";

/** The timeout is long enough for an overloaded machine. */
export const connect = (nodes, options) => new Client(nodes, { timeout: 60, ...options });
export const client = connect(NODES);
export const newPrefix = () => `${randomUUID()}/`;
export const fill = (pairs) => client.transaction((txn) => pairs.forEach(([key, value]) => txn.put(key, value)));

/** Converts all buffers in nested arrays to strings with one character for each byte. */
export const text = (data) => (Array.isArray(data) ? data.map(text) : data?.toString("latin1"));

export async function collect(items) {
  const all = [];
  for await (const item of items) all.push(item);
  return all;
}

export async function nextCommit(events) {
  while (true) {
    const { value } = await events.next();
    if (value.type === "commit") return value;
  }
}

/** Returns a function that picks from a list, the same way in every run. */
export function seededChoice() {
  let state = 1;
  return (choices) => {
    state = (state * 48271) % 2147483647;
    return choices[state % choices.length];
  };
}

/** One request to a proxy, with the ways in which a test can respond. */
class Exchange {
  constructor(request, body, response) {
    Object.assign(this, { method: request.method, url: request.url, socket: request.socket, body, response });
    this.operations = (this.method === "POST" && JSON.parse(body).then) || [];
    this.writes = ["PUT", "DELETE"].includes(this.method) || this.operations.some(({ op }) => op !== "get");
  }

  async upstream() {
    const [response] = await once(
      http.request(NODES[0] + this.url, { method: this.method }).end(this.body),
      "response",
    );
    return response;
  }

  reply(status, body, headers) {
    this.response.writeHead(status, headers).end(body);
  }

  async forward() {
    const response = await this.upstream();
    this.reply(response.statusCode, await buffer(response), response.headers);
  }

  async forwardAsOldNode() {
    if (this.url.includes("at=")) {
      return this.reply(400, `{"error": "this request has no parameter 'at', only timeout, keyspace"}`);
    }
    const response = await this.upstream();
    this.reply(response.statusCode, await buffer(response));
  }
}

/** Stands in for a node until the test ends, and calls `respond` with each `Exchange`. */
export async function startProxy(test, respond = (exchange) => exchange.forward()) {
  const proxy = { respond, seen: [], writes: () => proxy.seen.filter(({ writes }) => writes).length };
  const server = http.createServer(async (request, response) => {
    const exchange = new Exchange(request, await buffer(request), response);
    proxy.seen.push(exchange);
    await proxy.respond(exchange);
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  test.after(() => server.close().closeAllConnections());
  return Object.assign(proxy, { url: `http://127.0.0.1:${server.address().port}` });
}
