"""What a transaction sees, what its commit validates, and how it ends."""

import itertools
import random
import time
from contextlib import suppress
from unittest.mock import patch

from support import TestCase

import skerry


class Transactions(TestCase):
    def attempts(self, read, changed, **options):
        """Returns how often a transaction runs if the key `changed` is written after its first `read`."""
        self.setUp()
        self.fill((self.key(name), "old") for name in "bdf")
        runs = []

        def work(txn):
            read(txn)
            if not runs:
                self.client.put(self.key(changed), "new")
            runs.append(txn)
            txn.put(self.key("z"), "")

        self.client.transaction(work, **options)
        return len(runs)

    def test_exactly_what_was_seen_conflicts(self):
        def scan(txn, **options):
            return txn.scan(prefix=self.prefix, end=self.key("y"), **options)

        def write_while_scanning(txn):
            for key, _ in scan(txn, limit=2):
                txn.delete(key)

        def scan_past_a_deletion(txn):
            txn.delete(self.key("b"))
            next(scan(txn, limit=1))

        cases = {
            "a key": (lambda txn: txn.get(self.key("b")), "b", "c"),
            "a missing key": (lambda txn: txn.get_many([self.key("b"), self.key("c")]), "c", "d"),
            "a whole range": (lambda txn: list(scan(txn)), "x", "y"),
            "an empty range": (lambda txn: list(scan(txn, start=self.key("g"))), "g", "f"),
            "a limit": (lambda txn: list(scan(txn, limit=2)), "d", "d\0"),
            "an abandoned scan": (lambda txn: next(scan(txn)), "a", "c"),
            "a reverse scan": (lambda txn: next(scan(txn, reverse=True)), "f", "e"),
            "only keys": (lambda txn: list(scan(txn, keys_only=True)), "c", "b"),
            "writes while scanning": (write_while_scanning, "c", "e"),
            "a deleted key": (scan_past_a_deletion, "c", "e"),
        }
        for name, (read, seen, unseen) in cases.items():
            with self.subTest(name):
                self.assertEqual((self.attempts(read, seen), self.attempts(read, unseen)), (2, 1))

    def test_snapshot_isolation_validates_only_written_keys(self):
        def read(txn):
            txn.get(self.key("b"))

        self.assertEqual(self.attempts(read, "b", isolation="snapshot"), 1)
        self.assertEqual(self.attempts(read, "z", isolation="snapshot"), 2)

    def test_conflicts_end_at_the_time_limit(self):
        def work(txn):
            txn.put(self.prefix, txn.get(self.prefix) or "0")
            self.client.add(self.prefix, 1)

        with self.assertRaises(skerry.ConflictError) as caught:
            self.client.transaction(work, timeout=0.1)
        self.assertEqual(caught.exception.key, self.prefix)

    def test_work_that_is_slower_than_the_time_limit_runs_again(self):
        def work(txn):
            if txn.get(self.prefix) is None:
                self.client.put(self.prefix, "other")
                time.sleep(0.2)
            txn.put(self.prefix, "mine")

        self.client.transaction(work, timeout=0.1)

    @patch("skerry._transaction.PAGE_KEYS_MAX", 3)
    def test_reads_of_own_writes_match_a_model(self):
        names = [bytes(name) for length in range(3) for name in itertools.product(b"\0a\xff", repeat=length)]
        keys = [self.prefix + name for name in names]
        choices = random.Random(1)
        model = {}

        def check_scan(txn):
            start, prefix = choices.choices([self.prefix] * 20 + keys, k=2)
            end = choices.choice([b""] * 10 + keys)
            limit = choices.choice([None, None, 0, 1, 2, 5])
            reverse, keys_only = choices.choices([False, True], k=2)
            expected = [
                (key, b"" if keys_only else value)
                for key, value in sorted(model.items(), reverse=reverse)
                if key.startswith(prefix) and start <= key and (not end or key < end)
            ]
            options = dict(start=start, end=end, prefix=prefix, limit=limit, reverse=reverse, keys_only=keys_only)
            self.assertEqual(list(txn.scan(**options)), expected[:limit], options)

        def work(txn):
            for number in range(8):
                key = choices.choice(keys)
                match choices.choice(["put", "delete", "add"]):
                    case "put":
                        txn.put(key, str(number))
                        model[key] = b"%d" % number
                    case "delete":
                        txn.delete(key)
                        model.pop(key, None)
                    case "add":
                        txn.add(key, number - 4)
                        model[key] = b"%d" % (int(model.get(key, 0)) + number - 4)
                check_scan(txn)
            self.assertEqual(txn.get_many(keys), [model.get(key) for key in keys])

        for _ in range(25):
            self.client.transaction(work)
        self.assertEqual(dict(self.client.scan(prefix=self.prefix)), model)

    def test_a_scan_does_not_see_writes_made_while_iterating(self):
        def copy(txn):
            for key, value in itertools.islice(txn.scan(prefix=self.prefix), 10):
                txn.put(key + b"+", value)

        self.client.put(self.prefix, "")
        self.client.transaction(copy)
        self.assertEqual(len(list(self.client.scan(prefix=self.prefix))), 2)

    def test_a_read_only_transaction_posts_nothing(self):
        proxy = self.proxy()
        self.connect(proxy.url).transaction(lambda txn: [txn.get(self.prefix), *txn.scan(prefix=self.prefix)])
        self.assertEqual({method for method, _, _ in proxy.seen}, {"GET"})

    def test_an_exception_writes_nothing(self):
        def work(txn):
            txn.put(self.prefix, "value")
            raise skerry.ConflictError("not from this transaction, so it is not retried")

        self.assertRaises(skerry.ConflictError, self.client.transaction, work)
        self.assertIsNone(self.client.get(self.prefix))

    def test_a_swallowed_read_error_prevents_the_commit(self):
        proxy = self.proxy(lambda exchange: exchange.reply(410) if exchange.command == "GET" else exchange.forward())
        for read in [lambda txn: txn.get(self.prefix), lambda txn: list(txn.scan())]:

            def work(txn, read=read):
                with suppress(skerry.TooOldError):
                    read(txn)
                txn.put(self.prefix, "value")

            self.assertRaises(skerry.TooOldError, self.connect(proxy.url).transaction, work)
        self.assertEqual(proxy.writes(), [])

    def test_use_after_the_end_is_an_error(self):
        def work(txn):
            scan = txn.scan(prefix=self.prefix)
            next(scan)
            return txn, scan

        self.fill((self.key(name), "") for name in "ab")
        txn, scan = self.client.transaction(work)
        for use in [lambda: txn.get("a"), lambda: txn.put("a", ""), lambda: txn.delete("a"), txn.scan, scan.__next__]:
            self.assertRaises(skerry.ClosedError, use)

    def test_too_large_is_a_clear_error(self):
        with self.assertRaisesRegex(skerry.TooLargeError, "4 MiB"):
            self.fill([(self.prefix, "x" * (5 << 20))])
        with self.assertRaisesRegex(skerry.TooLargeError, "10,?000"):
            self.fill((self.key(str(number)), "") for number in range(10_001))
        self.assertRaises(skerry.TooLargeError, self.client.get, bytes(30_000))
        self.assertEqual(list(self.client.scan(prefix=self.prefix)), [])
