"""Keys, scans, TLS and keyspaces, and what is particular to asyncio."""

import asyncio
import multiprocessing
import os
import ssl
from contextlib import suppress

from support import NODES, TIMEOUT, Exchange, TestCase, next_commit

import skerry


class Keys(TestCase):
    def test_any_bytes_are_keys_and_values(self):
        keys = [b"", b".", b"..", b"a/../b", b"a+b", b"a b", b"%2F&end=#", "é\u2028".encode(), bytes(range(256))]
        for key in keys:
            self.client.put(key, key)
        self.assertEqual([self.client.get(key) for key in keys], keys)
        self.assertEqual(self.client.get_many(keys), keys)
        self.assertEqual([next(self.client.scan(start=key, limit=1)) for key in keys], [(key, key) for key in keys])

        for key in keys:
            self.client.delete(key)
        self.assertEqual(self.client.get_many(keys), [None] * len(keys))

    def test_add_has_64_bits_and_refuses_other_values(self):
        self.assertEqual(self.client.add(self.prefix, 2**63 - 2), 2**63 - 2)
        self.assertEqual(self.client.add(self.prefix, 1), 2**63 - 1)
        self.assertRaises(skerry.InvalidRequestError, self.client.add, self.prefix, 1)
        self.client.put(self.prefix, "one")
        self.assertRaises(skerry.InvalidRequestError, self.client.add, self.prefix, 1)

    def test_all_pages_come_from_one_snapshot(self):
        pairs = [(self.key(f"{number:04}"), b"old") for number in range(1100)]
        self.fill(pairs)
        self.assertEqual(self.client.get_many(key for key, _ in pairs), [b"old"] * len(pairs))
        self.assertEqual(list(self.client.scan(prefix=self.prefix, reverse=True, limit=1050)), pairs[:49:-1])

        scan = self.client.scan(prefix=self.prefix)
        first = next(scan)
        self.client.put(pairs[-1][0], "new")
        self.assertEqual([first, *scan], pairs)

    def test_get_many_splits_a_request_that_is_too_large(self):
        def refuse_more_than_two(exchange):
            if len(exchange.plan.get("then", [])) > 2:
                return exchange.reply(413, b'{"error": "too large"}')
            exchange.forward()

        keys = [self.key(name) for name in "abcde"]
        self.fill(zip(keys, keys))
        self.assertEqual(self.connect(self.proxy(refuse_more_than_two).url).get_many(keys), keys)

    def test_a_forked_process_has_its_own_connections(self):
        ports = []

        def record_port(exchange):
            ports.append(exchange.client_address[1])
            exchange.forward()

        client = self.connect(self.proxy(record_port).url)
        client.get(self.prefix)
        child = multiprocessing.get_context("fork").Process(target=client.get, args=[self.prefix])
        child.start()
        child.join()
        self.assertEqual(child.exitcode, 0)
        self.assertEqual(len(set(ports)), 2, ports)

    def test_nodes_may_be_one_string_and_a_timeout_endless(self):
        client = self.connect(f"{self.dead_node()},{NODES[0]}", timeout=float("inf"))
        self.assertEqual(client.add(self.prefix, 1), 1)

    def test_mistaken_arguments_are_refused(self):
        self.assertRaises(TypeError, self.client.put, self.prefix, 5)
        self.assertRaises(TypeError, self.client.get_many, "ab")
        self.assertRaises(ValueError, self.client.transaction, print, isolation="none")
        self.assertRaises(TypeError, self.client.transaction, lambda txn: asyncio.sleep(0))
        self.assertRaises(ValueError, skerry.Client, "http://node", tls=ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
        self.client.close()
        self.assertRaises(skerry.ClosedError, self.client.get, self.prefix)


class Security(TestCase):
    def connect_with_tls(self, has_certificate=True, **options):
        certs = os.environ["SKERRY_TLS_CERTS"]
        tls = ssl.create_default_context(cafile=f"{certs}/ca.crt")
        if has_certificate:
            tls.load_cert_chain(f"{certs}/client.crt", f"{certs}/client.key")
        return self.connect(os.environ["SKERRY_TLS_NODE"], tls=tls, **options)

    def test_keyspaces_are_separate(self):
        shop = self.connect_with_tls(keyspace="shop")
        with shop.watch(prefix=self.prefix) as events:
            self.connect_with_tls().put(self.prefix, "default")
            shop.transaction(lambda txn: txn.put(self.prefix, txn.get(self.prefix) or "shop"))
            self.assertEqual(next_commit(events).changes, [(self.prefix, b"shop")])
        self.assertEqual(self.connect_with_tls().get(self.prefix), b"default")
        self.assertRaises(skerry.ForbiddenError, self.connect_with_tls(keyspace="missing").get, self.prefix)

    def test_a_write_without_a_certificate_is_not_done(self):
        with self.assertRaises((skerry.UnavailableError, skerry.ForbiddenError)):
            self.connect_with_tls(has_certificate=False, timeout=0.2).put(self.prefix, "value")


class Asyncio(TestCase):
    def run_with_client(self, test, nodes=NODES):
        async def run():
            async with skerry.AsyncClient(nodes, timeout=TIMEOUT) as client:
                return await test(client)

        return asyncio.run(run())

    def test_concurrent_transactions_are_serializable_and_watched(self):
        async def append(txn):
            count = len([pair async for pair in txn.scan(prefix=self.prefix)])
            txn.put(self.key(str(count)), "")

        async def test(client):
            async with client.watch(prefix=self.prefix) as events:
                await asyncio.gather(*(client.transaction(append) for _ in range(5)))
                commits = (event async for event in events if isinstance(event, skerry.Commit))
                return [(await anext(commits)).changes for _ in range(5)]

        changes = self.run_with_client(test, [self.dead_node(), *NODES])
        self.assertEqual(changes, [[(self.key(name), b"")] for name in "01234"])

    def test_concurrent_first_reads_share_a_snapshot(self):
        def change_before_each_read(exchange):
            self.client.add(self.prefix, 1)
            exchange.forward()

        async def read(txn):
            return await asyncio.gather(*(txn.get(self.prefix) for _ in range(8)))

        values = self.run_with_client(lambda client: client.transaction(read), self.proxy(change_before_each_read).url)
        self.assertEqual(len(set(values)), 1, values)

    def test_a_client_can_move_to_another_event_loop(self):
        client = skerry.AsyncClient(NODES, timeout=TIMEOUT)
        self.assertEqual([asyncio.run(client.add(self.prefix, 1)) for _ in range(2)], [1, 2])

    def test_a_read_that_nobody_awaits_prevents_the_commit(self):
        tasks = []

        async def work(txn):
            tasks.append(asyncio.create_task(txn.get(self.prefix)))
            await asyncio.sleep(0)
            txn.put(self.prefix, "half")

        with self.assertRaisesRegex(skerry.InvalidRequestError, "did not await"):
            self.run_with_client(lambda client: client.transaction(work))

    def test_a_cancelled_read_prevents_the_commit(self):
        async def work(txn):
            with suppress(TimeoutError):
                async with asyncio.timeout(0.01):
                    await txn.get(self.prefix)
            txn.put(self.prefix, "default")

        with self.assertRaisesRegex(skerry.InvalidRequestError, "cancelled"):
            self.run_with_client(lambda client: client.transaction(work), self.proxy(Exchange.hang).url)

    def test_a_cancelled_watch_does_not_end_silently(self):
        async def test(client):
            async with client.watch(prefix=self.prefix) as events:
                with suppress(TimeoutError):
                    async with asyncio.timeout(0.01):
                        [event async for event in events]
                await anext(events)

        self.assertRaises(skerry.ClosedError, self.run_with_client, test)

    def test_the_blocking_client_works_inside_an_event_loop(self):
        async def test(client):
            await client.put(self.prefix, "value")
            return list(self.client.scan(prefix=self.prefix))

        self.assertEqual(self.run_with_client(test), [(self.prefix, b"value")])
