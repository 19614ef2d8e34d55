// Runs the transactions of tests/tests/chaos/serializability through the package. clients.rs describes the protocol.
//
//     interpreter.mjs NODES serializable|snapshot

import { createInterface } from "node:readline";

import { Client, SkerryError, UnknownOutcomeError } from "skerry";

/** Runs a step, and returns the pairs that it reads. */
async function execute(txn, { op, key, value, start, end, limit, reverse }) {
  const pairs = [];
  if (op === "get") {
    const found = await txn.get(key);
    if (found !== undefined) pairs.push([key, found.toString()]);
  } else if (op === "scan") {
    for await (const pair of txn.scan({ start, end, limit, reverse })) pairs.push(pair.map(String));
  } else if (op === "delete") {
    txn.delete(key);
  } else {
    txn.put(key, value);
  }
  return pairs;
}

async function run(client, isolation, steps) {
  let results;
  const work = async (txn) => {
    // Only the last attempt can have committed.
    results = [];
    for (const step of steps) results.push(await execute(txn, step));
  };

  try {
    await client.transaction(work, { isolation });
    return { outcome: "committed", results };
  } catch (error) {
    if (error instanceof UnknownOutcomeError) return { outcome: "unknown", results, error: error.message };
    if (error instanceof SkerryError) return { outcome: "failed", error: error.message };
    throw error;
  }
}

const [nodes, isolation] = process.argv.slice(2);
const urls = nodes.split(",").map((node) => `http://${node}`);
const client = new Client(urls, { timeout: 5 });
for await (const line of createInterface({ input: process.stdin })) {
  console.log(JSON.stringify(await run(client, isolation, JSON.parse(line))));
}
