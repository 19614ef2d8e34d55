"""Commits transactions until it is killed, and prints the result of each. Usage: forever.py SCHEDULER_ADDRESS."""

import asyncio
import itertools
import sys

from tikv_client.asynchronous import TransactionClient


async def main():
    client = await TransactionClient.connect([sys.argv[1]])
    for number in itertools.count():
        try:
            txn = await client.begin(pessimistic=False)
            await txn.put(b"python-%d" % number, b"there")
            await txn.commit()
            print("result: ok", flush=True)
        except Exception as error:
            print("result:", repr(error), flush=True)
        await asyncio.sleep(0.01)


asyncio.run(main())
