// Failover and watches, with proxies that fail in chosen ways in front of a real node.

import assert from "node:assert/strict";
import { once } from "node:events";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

import * as skerry from "skerry";

import {
  DEAD_NODE,
  NODES,
  client,
  connect,
  newPrefix,
  nextCommit,
  seededChoice,
  startProxy,
  text,
} from "./support.mjs";

const REFUSAL = '{"error": "refused"}';

test("a write that may be applied is unknown, and not repeated", async (t) => {
  const key = newPrefix();
  const failures = [
    (exchange) => exchange.socket.destroy(),
    (exchange) => exchange.reply(504, REFUSAL),
    (exchange) => exchange.reply(502, "Bad Gateway"),
    (exchange) => exchange.reply(503, "upstream reset"),
  ];
  for (const fail of failures) {
    const proxy = await startProxy(t, async (exchange) => {
      if (!exchange.writes) return exchange.forward();
      (await exchange.upstream()).resume();
      fail(exchange);
    });
    const write = connect([proxy.url, ...NODES]).transaction((txn) => txn.add(key, 1));
    await assert.rejects(write, skerry.UnknownOutcomeError);
  }
  assert.equal(text(await client.get(key)), "4");
});

test("a refused write moves to the next node", async (t) => {
  const refusing = (status) =>
    startProxy(t, (exchange) => (exchange.writes ? exchange.reply(status, REFUSAL) : exchange.forward()));
  const busy = await refusing(429);
  const unavailable = await refusing(503);
  assert.equal(await connect([DEAD_NODE, busy.url, unavailable.url, ...NODES]).add(newPrefix(), 1), 1n);
  assert.deepEqual([busy.writes(), unavailable.writes()], [1, 1]);
});

test("a read moves on after any failure", async (t) => {
  const key = newPrefix();
  const badGateway = await startProxy(t, (exchange) => exchange.reply(502));
  const closing = await startProxy(t, (exchange) => exchange.socket.destroy());
  const notSkerry = await startProxy(t, (exchange) => exchange.reply(404));
  await client.put(key, "value");
  assert.equal(text(await connect([badGateway.url, closing.url, notSkerry.url, ...NODES]).get(key)), "value");
});

test("a write is not sent to a node that hangs, and so is not done", async (t) => {
  const hanging = await startProxy(t, () => {});
  await assert.rejects(connect([hanging.url, DEAD_NODE], { timeout: 0.2 }).put("key", ""), skerry.UnavailableError);
  assert.equal(hanging.writes(), 0);
});

test("a connection that was closed while idle is not used", async (t) => {
  const key = newPrefix();
  const proxy = await startProxy(t);
  const proxied = connect(proxy.url);
  await proxied.add(key, 1);

  // The client has had no chance to notice the close when it writes again.
  await sleep(1100);
  proxy.seen.at(-1).socket.destroy();
  assert.equal(await proxied.add(key, 1), 2n);
});

test("a node of an old version is passed over", async (t) => {
  const key = newPrefix();
  const old = await startProxy(t, (exchange) => exchange.forwardAsOldNode());
  assert.equal(await connect([old.url, ...NODES]).add(key, 1), 1n);
  assert.equal(old.writes(), 0);
  await assert.rejects(connect(old.url, { timeout: 0.1 }).get(key), skerry.UnavailableError);

  // A load balancer may also switch to an old node in the middle of a transaction.
  const balancer = await startProxy(t);
  await connect([balancer.url, ...NODES]).transaction(async (txn) => {
    txn.put(key, `${await txn.get(key)}0`);
    balancer.respond = old.respond;
  });
  assert.equal(text(await client.get(key)), "10");
});

const startWatchProxy = (t, respond) =>
  startProxy(t, (exchange) => (exchange.url.includes("/watch/") ? respond(exchange) : exchange.forward()));

/** Opens a watch that ends with the test. */
async function watch(t, client, options) {
  const events = await client.watch(options);
  t.after(() => events.return());
  return events;
}

test("a watch begins now, with a snapshot, or after a token", async (t) => {
  const prefix = newPrefix();
  await client.put(prefix, "old");
  const snapshot = await watch(t, client, { prefix, since: "snapshot" });
  assert.deepEqual(text((await snapshot.next()).value.pairs), [[prefix, "old"]]);

  const events = await watch(t, client, { prefix });
  await client.put(prefix, Buffer.of(0xff));
  await client.delete(prefix);
  const put = await nextCommit(events);
  assert.deepEqual(text(put.changes), [[prefix, "\xff"]]);

  const resumed = await watch(t, client, { prefix, since: put.token });
  assert.deepEqual(text((await nextCommit(resumed)).changes), [[prefix, undefined]]);
});

test("a stream that is cut anywhere loses and repeats nothing", async (t) => {
  const choose = seededChoice();
  async function cut(exchange) {
    let bytesLeft = choose(Array.from({ length: 700 }, (_, length) => length));
    for await (const chunk of await exchange.upstream()) {
      exchange.response.write(chunk.subarray(0, bytesLeft));
      bytesLeft -= chunk.length;
      if (bytesLeft <= 0 || exchange.socket.destroyed) break;
    }
    exchange.response.end();
  }

  const prefix = newPrefix();
  const proxies = [await startWatchProxy(t, cut), await startWatchProxy(t, cut)];
  const events = await watch(t, connect(proxies.map(({ url }) => url)), { prefix });
  const pairs = Array.from({ length: 8 }, (_, number) => [Buffer.from(prefix + number), Buffer.from("é\u2028\n\n")]);
  for (const [key, value] of pairs) await client.put(key, value);
  for (const pair of pairs) assert.deepEqual((await nextCommit(events)).changes, [pair]);
});

test("events without a token are not repeated", async (t) => {
  const frame = (type, token, fields) =>
    `${token ? `id: ${token}\n` : ""}data: ${JSON.stringify({ type, ts: "1", ...fields })}\n\n`;
  const deletion = frame("delete_range", "", { start: "a", end: "b" });
  const reload = frame("reload", "", { start: "", end: "", pairs: [] });
  const streams = [
    frame("start", "one") + deletion + frame("error", "", { status: 503, error: "stalled" }),
    frame("start", "one") + deletion + ":\n\n" + frame("checkpoint", "two") + reload,
    frame("error", "", { status: 410, error: "gone" }),
  ];
  const starts = [];
  const proxy = await startWatchProxy(t, (exchange) => {
    starts.push(new URLSearchParams(exchange.url).get("from"));
    exchange.reply(200, streams.shift());
  });

  const seen = [];
  await assert.rejects(async () => {
    for await (const { type } of await connect(proxy.url).watch()) seen.push(type);
  }, skerry.TooOldError);
  assert.deepEqual(seen, ["deleteRange", "checkpoint", "reload"]);
  assert.deepEqual(starts, ["now", "one", "snapshot"]);
});

test("a watch that is too old says so", async () => {
  await assert.rejects(client.watch({ since: 1n }), { name: "TooOldError", message: /snapshot/ });
});

test("a watch ends with its loop, its signal or its client", async (t) => {
  const idle = await startWatchProxy(t, ({ response }) => response.write('id: 1\ndata: {"type":"start"}\n\n'));
  const proxied = connect(idle.url);

  const left = await proxied.watch();
  await Promise.all([once(idle.seen.at(-1).response, "close"), left.return()]);

  const controller = new AbortController();
  const aborted = (await proxied.watch({ signal: controller.signal })).next();
  controller.abort();
  await assert.rejects(aborted, { name: "AbortError" });

  const closed = (await proxied.watch()).next();
  proxied.close();
  await assert.rejects(closed, skerry.ClosedError);
});
