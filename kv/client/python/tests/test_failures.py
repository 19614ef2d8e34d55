"""Failover and watches, with proxies that fail in chosen ways in front of a real node."""

import json
import random
import socket
import threading
from unittest.mock import patch
from urllib.parse import parse_qs, urlsplit

from support import NODES, Exchange, TestCase, next_commit

import skerry

REFUSAL = b'{"error": "refused"}'
# Tests replace this method, so that they neither wait long for a hanging node nor give up on a slow one.
ATTEMPT_TIMEOUT = "skerry._cluster.Cluster._attempt_timeout"


class Outcomes(TestCase):
    def test_a_write_that_may_be_applied_is_unknown_and_not_repeated(self):
        failures = {
            "a lost response": lambda exchange: exchange.connection.shutdown(socket.SHUT_RDWR),
            "504": lambda exchange: exchange.reply(504, REFUSAL),
            "502 of a proxy": lambda exchange: exchange.reply(502, b"Bad Gateway"),
            "503 of a proxy": lambda exchange: exchange.reply(503, b"upstream reset"),
        }
        for name, fail in failures.items():

            def apply_and_fail(exchange, fail=fail):
                if not exchange.writes:
                    return exchange.forward()
                with exchange.upstream():
                    fail(exchange)

            with self.subTest(name), self.assertRaises(skerry.UnknownOutcomeError):
                self.connect([self.proxy(apply_and_fail).url, *NODES]).transaction(lambda txn: txn.add(self.prefix, 1))
        self.assertEqual(self.client.get(self.prefix), b"4")

    def test_a_refused_write_moves_to_the_next_node(self):
        def refusing(status):
            return self.proxy(
                lambda exchange: exchange.reply(status, REFUSAL) if exchange.writes else exchange.forward()
            )

        proxies = [refusing(429), refusing(503)]
        client = self.connect([self.dead_node(), *(proxy.url for proxy in proxies), *NODES])
        self.assertEqual(client.add(self.prefix, 1), 1)
        self.assertEqual([len(proxy.writes()) for proxy in proxies], [1, 1])

    def test_a_read_moves_on_after_any_failure(self):
        bad_gateway = self.proxy(lambda exchange: exchange.reply(502))
        closing = self.proxy(lambda exchange: exchange.connection.shutdown(socket.SHUT_RDWR))
        not_skerry = self.proxy(lambda exchange: exchange.reply(404))
        self.client.put(self.prefix, "value")
        self.assertEqual(
            self.connect([bad_gateway.url, closing.url, not_skerry.url, *NODES]).get(self.prefix), b"value"
        )

    def test_a_write_is_not_sent_to_a_node_that_hangs(self):
        hanging = self.proxy(Exchange.hang)
        client = self.connect([hanging.url, *NODES])
        with patch(ATTEMPT_TIMEOUT, lambda cluster, _: 60 if cluster.node in NODES else 0.1):
            self.assertEqual(client.add(self.prefix, 1), 1)
        self.assertEqual(hanging.writes(), [])

    def test_without_a_node_a_write_is_not_done(self):
        client = self.connect([self.dead_node(), self.proxy(Exchange.hang).url], timeout=0.2)
        self.assertRaises(skerry.UnavailableError, client.put, self.prefix, "value")

    def test_a_connection_that_was_closed_while_idle_is_not_used(self):
        closed = threading.Semaphore(0)

        def close_after_a_write(exchange):
            exchange.forward()
            if exchange.writes:
                exchange.connection.shutdown(socket.SHUT_RDWR)
                closed.release()

        client = self.connect(self.proxy(close_after_a_write).url)
        for total in range(1, 4):
            self.assertEqual(client.add(self.prefix, 1), total)
            closed.acquire()

    def test_a_node_of_an_old_version_is_passed_over(self):
        old = self.proxy(Exchange.forward_as_old_node)
        self.assertEqual(self.connect([old.url, *NODES]).add(self.prefix, 1), 1)
        self.assertIsNone(self.connect([old.url, *NODES]).get(self.key("missing")))
        self.assertEqual(old.writes(), [])
        with self.assertRaisesRegex(skerry.UnavailableError, "0.2.0"), patch(ATTEMPT_TIMEOUT, return_value=60):
            self.connect(old.url, timeout=0.1).get(self.prefix)

        # A load balancer may also switch to an old node in the middle of a transaction.
        def work(txn):
            txn.put(self.prefix, txn.get(self.prefix) + b"0")
            balancer.respond = Exchange.forward_as_old_node

        balancer = self.proxy()
        self.connect([balancer.url, *NODES]).transaction(work)
        self.assertEqual(self.client.get(self.prefix), b"10")


def frame(kind, timestamp, token=None, **fields):
    data = json.dumps({"type": kind, "ts": str(timestamp), **fields})
    return (f"id: {token}\n" if token else "") + f"data: {data}\n\n"


class Watches(TestCase):
    def watch_proxy(self, respond):
        return self.proxy(lambda exchange: respond(exchange) if "/watch/" in exchange.path else exchange.forward())

    def test_a_watch_begins_now_with_a_snapshot_or_after_a_token(self):
        self.client.put(self.prefix, "old")
        with self.client.watch(prefix=self.prefix, since="snapshot") as events:
            self.assertEqual(next(events).pairs, [(self.prefix, b"old")])
        with self.client.watch(prefix=self.prefix) as events:
            self.client.put(self.prefix, b"\xff")
            self.client.delete(self.prefix)
            put = next_commit(events)
        self.assertEqual(put.changes, [(self.prefix, b"\xff")])
        with self.client.watch(prefix=self.prefix, since=put.token) as events:
            self.assertEqual(next_commit(events).changes, [(self.prefix, None)])

    def test_a_stream_that_is_cut_anywhere_loses_and_repeats_nothing(self):
        choices = random.Random(1)

        def cut(exchange):
            exchange.send_response(200)
            exchange.send_header("Connection", "close")
            exchange.end_headers()
            with exchange.upstream() as response:
                for _ in range(choices.randrange(700)):
                    exchange.wfile.write(response.read(1))

        with self.client.watch(prefix=self.prefix) as events:
            pairs = [(self.key(str(number)), "é\u2028\n\n".encode()) for number in range(8)]
            for key, value in pairs:
                self.client.put(key, value)
            token = next_commit(events).token

        with self.connect([self.watch_proxy(cut).url for _ in range(2)]).watch(
            prefix=self.prefix, since=token
        ) as events:
            self.assertEqual([next_commit(events).changes for _ in pairs[1:]], [[pair] for pair in pairs[1:]])

    def test_events_without_a_token_are_not_repeated(self):
        deletion = frame("delete_range", 2, start="a", end="b")
        reload = frame("reload", 4, start="", end="", pairs=[])
        streams = [
            frame("start", 1, "one") + deletion + frame("error", 0, status=503, error="stalled"),
            frame("start", 1, "one") + deletion + ":\n\n" + frame("checkpoint", 3, "three") + reload,
            frame("error", 0, status=410, error="gone"),
        ]
        starts = []

        def replay(exchange):
            starts.extend(parse_qs(urlsplit(exchange.path).query)["from"])
            exchange.reply(200, streams.pop(0).encode())

        seen = []
        with self.assertRaises(skerry.TooOldError), self.connect(self.watch_proxy(replay).url).watch() as events:
            seen.extend(events)
        self.assertEqual([type(event) for event in seen], [skerry.DeleteRange, skerry.Checkpoint, skerry.Reload])
        self.assertEqual(starts, ["now", "one", "snapshot"])

    def test_a_watch_that_is_too_old_says_so(self):
        with self.assertRaisesRegex(skerry.TooOldError, "snapshot"), self.client.watch(since=1):
            pass
