// What a transaction sees, what its commit validates, and how it ends.

import assert from "node:assert/strict";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

import * as skerry from "skerry";

import { client, collect, connect, fill, newPrefix, seededChoice, startProxy, text } from "./support.mjs";

/** Returns how often a transaction runs if the key `changed` is written after its first `read`. */
async function attempts(read, changed, options) {
  const prefix = newPrefix();
  await fill([..."bdf"].map((name) => [prefix + name, "old"]));
  let runs = 0;
  await client.transaction(async (txn) => {
    await read({ txn, prefix, scan: (options) => txn.scan({ prefix, end: `${prefix}y`, ...options }) });
    if (runs++ === 0) await client.put(prefix + changed, "new");
    txn.put(`${prefix}z`, "");
  }, options);
  return runs;
}

test("exactly what was seen conflicts", async () => {
  async function writeWhileScanning({ txn, scan }) {
    for await (const [key] of scan({ limit: 2 })) txn.delete(key);
  }
  async function scanPastADeletion({ txn, prefix, scan }) {
    txn.delete(`${prefix}b`);
    await scan({ limit: 1 }).next();
  }

  const cases = {
    "a key": [({ txn, prefix }) => txn.get(`${prefix}b`), "b", "c"],
    "a missing key": [({ txn, prefix }) => txn.getMany([`${prefix}b`, `${prefix}c`]), "c", "d"],
    "a whole range": [({ scan }) => collect(scan()), "x", "y"],
    "an empty range": [({ prefix, scan }) => collect(scan({ start: `${prefix}g` })), "g", "f"],
    "a limit": [({ scan }) => collect(scan({ limit: 2 })), "d", "d\0"],
    "an abandoned scan": [({ scan }) => scan().next(), "a", "c"],
    "a reverse scan": [({ scan }) => scan({ reverse: true }).next(), "f", "e"],
    "only keys": [({ scan }) => collect(scan({ keysOnly: true })), "c", "b"],
    "writes while scanning": [writeWhileScanning, "c", "e"],
    "a deleted key": [scanPastADeletion, "c", "e"],
  };
  for (const [name, [read, seen, unseen]] of Object.entries(cases)) {
    assert.deepEqual([await attempts(read, seen), await attempts(read, unseen)], [2, 1], name);
  }
});

test("snapshot isolation validates only written keys", async () => {
  const read = ({ scan }) => collect(scan());
  assert.equal(await attempts(read, "b", { isolation: "snapshot" }), 1);
  assert.equal(await attempts(read, "z", { isolation: "snapshot" }), 2);
});

test("conflicts end at the time limit", async () => {
  const key = newPrefix();
  async function work(txn) {
    txn.put(key, (await txn.get(key)) ?? "0");
    await client.add(key, 1);
  }
  await assert.rejects(client.transaction(work, { timeout: 0.1 }), { name: "ConflictError", key: Buffer.from(key) });
});

test("work that is slower than the time limit runs again", async () => {
  const key = newPrefix();
  async function work(txn) {
    if ((await txn.get(key)) === undefined) {
      await client.put(key, "other");
      await sleep(200);
    }
    txn.put(key, "mine");
  }
  await client.transaction(work, { timeout: 0.1 });
});

test("reads of own writes match a model", async (t) => {
  const smallPages = await startProxy(t, (exchange) => {
    exchange.url = exchange.url.replace(/limit=\d+/, "limit=3");
    return exchange.forward();
  });
  const root = newPrefix();
  const letters = ["", "\0", "a", "\xff"];
  const keys = letters.flatMap((first) => letters.map((second) => root + first + second));
  const bytes = (key) => Buffer.from(key, "latin1");
  const choose = seededChoice();
  const model = new Map();

  async function checkScan(txn) {
    const start = choose([root, choose(keys)]);
    const prefix = choose([root, choose(keys)]);
    const end = choose(["", choose(keys)]);
    const limit = choose([undefined, undefined, 0, 1, 2, 5]);
    const options = { limit, reverse: choose([false, true]), keysOnly: choose([false, true]) };
    const inRange = [...model.keys()].filter((key) => key.startsWith(prefix) && start <= key && (!end || key < end));
    const ordered = options.reverse ? inRange.sort().reverse() : inRange.sort();
    const expected = ordered.slice(0, limit).map((key) => [key, options.keysOnly ? "" : model.get(key)]);
    const scan = txn.scan({ start: bytes(start), end: bytes(end), prefix: bytes(prefix), ...options });
    assert.deepEqual(text(await collect(scan)), expected);
  }

  async function work(txn) {
    for (let number = 0; number < 8; number++) {
      const key = choose(keys);
      const kind = choose(["put", "delete", "add"]);
      if (kind === "put") {
        txn.put(bytes(key), String(number));
        model.set(key, String(number));
      } else if (kind === "delete") {
        txn.delete(bytes(key));
        model.delete(key);
      } else {
        txn.add(bytes(key), number - 4);
        model.set(key, String(Number(model.get(key) ?? 0) + number - 4));
      }
      await checkScan(txn);
    }
    const expected = keys.map((key) => model.get(key));
    assert.deepEqual(text(await txn.getMany(keys.map(bytes))), expected);
  }

  const proxied = connect(smallPages.url);
  for (let round = 0; round < 25; round++) await proxied.transaction(work);
  assert.deepEqual(new Map(text(await collect(client.scan({ prefix: root })))), model);
});

test("a scan does not see writes made while iterating", async () => {
  const prefix = newPrefix();
  await client.put(prefix, "");
  await client.transaction(async (txn) => {
    for await (const [key, value] of txn.scan({ prefix, limit: 10 })) txn.put(`${key}+`, value);
  });
  assert.equal((await collect(client.scan({ prefix }))).length, 2);
});

test("concurrent first reads share a snapshot", async (t) => {
  const key = newPrefix();
  const changing = await startProxy(t, (exchange) => client.add(key, 1).then(() => exchange.forward()));
  const read = (txn) => Promise.all(Array.from({ length: 8 }, () => txn.get(key)));
  assert.equal(new Set(text(await connect(changing.url).transaction(read))).size, 1);
});

test("a read-only transaction posts nothing", async (t) => {
  const proxy = await startProxy(t);
  await connect(proxy.url).transaction(async (txn) => [await txn.get("key"), await txn.scan({ limit: 1 }).next()]);
  assert.deepEqual(new Set(proxy.seen.map(({ method }) => method)), new Set(["GET"]));
});

test("an exception or a forgotten await writes nothing", async () => {
  const key = newPrefix();
  const throwing = client.transaction((txn) => {
    txn.put(key, "value");
    throw new skerry.ConflictError("not from this transaction, so it is not retried");
  });
  await assert.rejects(throwing, skerry.ConflictError);

  const forgetful = client.transaction((txn) => {
    txn.put(key, "value");
    txn.get("other").catch(() => {});
  });
  await assert.rejects(forgetful, /did not await/);
  assert.equal(await client.get(key), undefined);
});

test("a swallowed read error prevents the commit", async (t) => {
  const proxy = await startProxy(t, (exchange) =>
    exchange.method === "GET" ? exchange.reply(410) : exchange.forward(),
  );
  for (const read of [(txn) => txn.get("key"), (txn) => txn.scan().next()]) {
    const work = (txn) => read(txn).catch(() => txn.put(newPrefix(), "value"));
    await assert.rejects(connect(proxy.url).transaction(work), skerry.TooOldError);
  }
  assert.equal(proxy.writes(), 0);
});

test("use after the end is an error", async () => {
  const prefix = newPrefix();
  await fill([..."ab"].map((name) => [prefix + name, ""]));
  const { txn, scan } = await client.transaction(async (txn) => {
    const scan = txn.scan({ prefix });
    await scan.next();
    return { txn, scan };
  });
  for (const use of [() => txn.get("a"), () => txn.put("a", ""), () => txn.delete("a"), () => scan.next()]) {
    await assert.rejects(async () => use(), skerry.ClosedError);
  }
});

test("too large is a clear error", async () => {
  const prefix = newPrefix();
  await assert.rejects(fill([[prefix, "x".repeat(5 << 20)]]), { name: "TooLargeError", message: /4 MiB/ });
  const pairs = Array.from({ length: 10_001 }, (_, number) => [prefix + number, ""]);
  await assert.rejects(fill(pairs), { name: "TooLargeError", message: /10,?000/ });
  await assert.rejects(client.get(Buffer.alloc(30_000)), skerry.TooLargeError);
  assert.deepEqual(await collect(client.scan({ prefix })), []);
});
