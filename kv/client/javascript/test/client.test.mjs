// Keys, scans, TLS and keyspaces.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";

import * as skerry from "skerry";

import { NODES, client, collect, connect, fill, newPrefix, nextCommit, startProxy, text } from "./support.mjs";

test("any bytes are keys and values", async () => {
  const allBytes = Array.from({ length: 256 }, (_, byte) => byte);
  const keys = ["", ".", "..", "a/../b", "a+b", "a b", "%2F&end=#", "é\u2028", allBytes].map((key) => Buffer.from(key));
  for (const key of keys) {
    await client.put(key, key);
    assert.deepEqual(await client.get(key), key);
    assert.deepEqual(await collect(client.scan({ start: key, limit: 1 })), [[key, key]]);
  }
  assert.deepEqual(await client.getMany(keys), keys);

  for (const key of keys) await client.delete(key);
  assert.deepEqual(await client.getMany(keys), Array(keys.length).fill(undefined));
});

test("add has 64 bits, and refuses other values", async () => {
  const key = newPrefix();
  assert.equal(await client.add(key, 2n ** 63n - 2n), 2n ** 63n - 2n);
  assert.equal(await client.add(key, 1), 2n ** 63n - 1n);
  await assert.rejects(client.add(key, 1), skerry.InvalidRequestError);
  await client.put(key, "one");
  await assert.rejects(client.add(key, 1), skerry.InvalidRequestError);
});

test("nodes may be one string, and a timeout very long", async () => {
  const patient = connect([NODES[0], NODES[0]].join(","), { timeout: 3e6 });
  assert.equal(await patient.add(newPrefix(), 1), 1n);
  patient.close();
});

test("all pages come from one snapshot", async () => {
  const prefix = newPrefix();
  const pairs = Array.from({ length: 1100 }, (_, number) => [prefix + (1000 + number), "old"]);
  await fill(pairs);
  assert.deepEqual(text(await client.getMany(pairs.map(([key]) => key))), Array(1100).fill("old"));
  assert.deepEqual(text(await collect(client.scan({ prefix, reverse: true, limit: 1050 }))), pairs.slice(50).reverse());

  const scan = client.scan({ prefix });
  const first = await scan.next();
  await client.put(pairs.at(-1)[0], "new");
  assert.deepEqual(text([first.value, ...(await collect(scan))]), pairs);
});

test("getMany splits a request that is too large", async (t) => {
  const proxy = await startProxy(t, (exchange) =>
    exchange.operations.length > 2 ? exchange.reply(413, '{"error": "too large"}') : exchange.forward(),
  );
  const keys = Array.from({ length: 5 }, newPrefix);
  await fill(keys.map((key) => [key, key]));
  assert.deepEqual(text(await connect(proxy.url).getMany(keys)), keys);
});

test("many concurrent requests share few connections", async (t) => {
  const proxy = await startProxy(t);
  const proxied = connect(proxy.url);
  await Promise.all(Array.from({ length: 200 }, () => proxied.get("missing")));
  assert.ok(new Set(proxy.seen.map(({ socket }) => socket)).size < 200);
});

test("mistaken arguments are refused", async () => {
  await assert.rejects(client.put("key", 5), TypeError);
  await assert.rejects(client.add("key", 0.5), TypeError);
  await assert.rejects(client.transaction(assert.fail, { isolation: "none" }), TypeError);
  assert.throws(() => client.scan("prefix"), TypeError);
  assert.throws(() => client.scan({ prefx: "a" }), TypeError);
  await assert.rejects(client.watch("prefix"), TypeError);
  assert.throws(() => connect("http://node", { tls: {} }), TypeError);

  const closed = connect(NODES);
  closed.close();
  await assert.rejects(closed.get("key"), skerry.ClosedError);
});

const certificate = (name) => readFileSync(`${process.env.SKERRY_TLS_CERTS}/${name}`);
const tls = { ca: certificate("ca.crt"), cert: certificate("client.crt"), key: certificate("client.key") };
const connectWithTls = (options) => connect(process.env.SKERRY_TLS_NODE, { tls, ...options });

test("keyspaces are separate", async () => {
  const key = newPrefix();
  const shop = connectWithTls({ keyspace: "shop" });
  const events = await shop.watch({ prefix: key });
  await connectWithTls().put(key, "default");
  await shop.transaction(async (txn) => txn.put(key, (await txn.get(key)) ?? "shop"));
  assert.deepEqual(text((await nextCommit(events)).changes), [[key, "shop"]]);
  await events.return();

  assert.equal(text(await connectWithTls().get(key)), "default");
  await assert.rejects(connectWithTls({ keyspace: "missing" }).get(key), skerry.ForbiddenError);
});

test("a write without a certificate is not done", async () => {
  const write = connectWithTls({ tls: { ca: tls.ca }, timeout: 0.2 }).put("key", "value");
  await assert.rejects(write, { name: /^(Unavailable|Forbidden)Error$/ });
});
