// Freezes and kills real nodes. It needs three, of which the first leads the scheduler and all regions.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { randomInt } from "node:crypto";
import { test } from "node:test";
import { setTimeout } from "node:timers/promises";

import { UnknownOutcomeError } from "skerry";

import { NODES, client, collect, connect, fill, nextCommit, text } from "./support.mjs";

const PIDS = process.env.SKERRY_PIDS.split(",").map(Number);
const ACCOUNTS = Array.from({ length: 8 }, (_, number) => `account/${number}`);

function isStopped(pid) {
  return execFileSync("ps", ["-o", "state=", "-p", String(pid)]).includes("T");
}

test("a watch and a write leave a frozen node", async (t) => {
  const events = await connect(NODES.toReversed()).watch();
  t.after(() => events.return());
  process.kill(PIDS.at(-1), "SIGSTOP");
  t.after(() => process.kill(PIDS.at(-1), "SIGCONT"));
  // The signal takes a moment. A node that still answers the client's probe would get the write.
  while (!isStopped(PIDS.at(-1))) await setTimeout(10);

  await connect(NODES.toReversed(), { timeout: 30 }).put("key", "value");
  assert.deepEqual(text((await nextCommit(events)).changes), [["key", "value"]]);
  await client.delete("key");
});

async function transfer(txn, receipt) {
  const [source, target] = ACCOUNTS.toSpliced(0, randomInt(ACCOUNTS.length - 1));
  const [from, to] = (await Promise.all([txn.get(source), txn.get(target)])).map(Number);
  const amount = Math.min(from, 10);
  txn.put(source, String(from - amount));
  txn.put(target, String(to + amount));
  txn.add(receipt, 1);
}

test("transfers and a watch continue through the kill of the leader", async (t) => {
  const copy = new Map(ACCOUNTS.map((account) => [account, "100"]));
  await fill([...copy]);
  const events = await client.watch();
  t.after(() => events.return());

  const acknowledged = new Set();
  const unknown = new Set();
  async function transferMany(worker) {
    for (let number = 0; number < 30; number++) {
      const receipt = `receipt/${worker}/${number}`;
      try {
        await client.transaction((txn) => transfer(txn, receipt));
        if (acknowledged.add(receipt).size === 30) process.kill(PIDS[0], "SIGKILL");
      } catch (error) {
        if (!(error instanceof UnknownOutcomeError)) throw error;
        unknown.add(receipt);
      }
    }
  }
  await Promise.all([0, 1, 2, 3].map(transferMany));

  const stored = new Map(text(await collect(client.scan())));
  await client.put("end", "");
  while (true) {
    const changes = new Map(text((await nextCommit(events)).changes));
    if (changes.has("end")) break;
    for (const [key, value] of changes) {
      assert.ok(ACCOUNTS.includes(key) || (value === "1" && !copy.has(key)), `${key} was applied or delivered twice`);
      copy.set(key, value);
    }
    const sum = ACCOUNTS.reduce((sum, account) => sum + Number(copy.get(account)), 0);
    assert.equal(sum, 800);
  }

  assert.deepEqual(copy, stored);
  const receipts = [...stored.keys()].filter((key) => !ACCOUNTS.includes(key) && !unknown.has(key));
  assert.deepEqual(new Set(receipts), acknowledged);
  assert.ok(acknowledged.size > 60);
});
