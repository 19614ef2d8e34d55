"""Runs the transactions of tests/tests/chaos/serializability through the package. clients.rs describes the protocol.

interpreter.py NODES serializable|snapshot
"""

import json
import sys

from skerry import Client, SkerryError, UnknownOutcomeError


def execute(txn, step):
    """Runs a step, and returns the pairs that it reads."""
    if step["op"] == "get":
        value = txn.get(step["key"])
        return [] if value is None else [(step["key"], value.decode())]
    if step["op"] == "scan":
        pairs = txn.scan(start=step["start"], end=step["end"], limit=step["limit"], reverse=step["reverse"])
        return [(key.decode(), value.decode()) for key, value in pairs]

    if step["op"] == "delete":
        txn.delete(step["key"])
    else:
        txn.put(step["key"], step["value"])
    return []


def run(client, isolation, steps):
    results = []

    def work(txn):
        # Only the last attempt can have committed.
        results[:] = [execute(txn, step) for step in steps]

    try:
        client.transaction(work, isolation=isolation)
    except UnknownOutcomeError as error:
        return {"outcome": "unknown", "results": results, "error": str(error)}
    except SkerryError as error:
        return {"outcome": "failed", "error": str(error)}
    return {"outcome": "committed", "results": results}


def main():
    nodes, isolation = sys.argv[1:]
    client = Client([f"http://{node}" for node in nodes.split(",")], timeout=5)
    for line in sys.stdin:
        print(json.dumps(run(client, isolation, json.loads(line))), flush=True)


main()
