"""Freezes and kills real nodes. It needs three, of which the first leads the scheduler and all regions."""

import os
import random
import signal
import subprocess
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

from support import NODES, TestCase, next_commit

import skerry

PIDS = [int(pid) for pid in os.environ["SKERRY_PIDS"].split(",")]
ACCOUNTS = [b"account/%d" % number for number in range(8)]


class Failover(TestCase):
    # Tests run in the order of their names, and the kill must come last.
    def test_a_watch_and_a_write_leave_a_frozen_node(self):
        with self.connect(NODES[::-1]).watch(prefix=self.prefix) as events:
            os.kill(PIDS[-1], signal.SIGSTOP)
            self.addCleanup(os.kill, PIDS[-1], signal.SIGCONT)
            # The signal takes a moment. A node that still answers the client's probe would get the write.
            while b"T" not in subprocess.check_output(["ps", "-o", "state=", "-p", str(PIDS[-1])]):
                pass
            self.connect(NODES[::-1], timeout=30).put(self.prefix, "value")
            self.assertEqual(next_commit(events).changes, [(self.prefix, b"value")])
        self.client.delete(self.prefix)

    def test_transfers_and_a_watch_continue_through_the_kill_of_the_leader(self):
        self.fill((account, "100") for account in ACCOUNTS)
        acknowledged = set()
        unknown = set()
        progress = threading.Semaphore(0)

        def transfer(txn, receipt):
            source, target = random.sample(ACCOUNTS, 2)
            amount = min(int(txn.get(source)), 10)
            txn.put(source, str(int(txn.get(source)) - amount))
            txn.put(target, str(int(txn.get(target)) + amount))
            txn.add(receipt, 1)

        def transfer_many(worker):
            for number in range(30):
                receipt = b"receipt/%d/%d" % (worker, number)
                try:
                    self.client.transaction(lambda txn: transfer(txn, receipt))
                    acknowledged.add(receipt)
                except skerry.UnknownOutcomeError:
                    unknown.add(receipt)
                finally:
                    progress.release()

        with self.client.watch() as events, ThreadPoolExecutor() as pool:
            workers = [pool.submit(transfer_many, worker) for worker in range(4)]
            for _ in range(30):
                progress.acquire()
            os.kill(PIDS[0], signal.SIGKILL)
            for worker in workers:
                worker.result()

            stored = dict(self.client.scan())
            self.client.put("end", "")
            copy = dict.fromkeys(ACCOUNTS, b"100")
            watched = Counter()
            while b"end" not in (changes := dict(next_commit(events).changes)):
                copy.update(changes)
                watched.update(key for key in changes if key not in ACCOUNTS)
                self.assertEqual(sum(int(copy[account]) for account in ACCOUNTS), 800)

        receipts = {key: int(value) for key, value in stored.items() if key not in ACCOUNTS}
        self.assertEqual(copy, stored)
        self.assertEqual(watched, receipts)
        self.assertEqual(set(receipts.values()), {1})
        self.assertEqual(set(receipts) - unknown, acknowledged)
        self.assertGreater(len(acknowledged), 60)
