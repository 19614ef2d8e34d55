"""What the tests share. tests/tests/processes/languages/packages.rs starts their clusters, and runs them."""

import http.client
import json
import os
import socket
import threading
import unittest
import uuid
from contextlib import closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import urlsplit

from skerry import Client, Commit

NODES = os.environ["SKERRY_NODES"].split(",")
# Long enough for an overloaded machine.
TIMEOUT = 60


class Exchange(BaseHTTPRequestHandler):
    """One request to a proxy, with the ways in which a test can respond."""

    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def handle_any(self):
        self.body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.plan = json.loads(self.body) if self.command == "POST" else {}
        has_writes = any(operation["op"] != "get" for operation in self.plan.get("then", []))
        self.writes = has_writes or self.command in ("PUT", "DELETE")
        self.server.seen.append((self.command, self.writes, self.plan))
        self.server.respond(self)

    do_GET = do_PUT = do_DELETE = do_POST = handle_any

    def log_message(self, *arguments):
        pass

    def upstream(self):
        connection = http.client.HTTPConnection(urlsplit(NODES[0]).netloc)
        connection.request(self.command, self.path, self.body, {"Connection": "close"})
        return closing(connection.getresponse())

    def reply(self, status, body=b"", timestamp=None):
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        if timestamp:
            self.send_header("Skerry-Timestamp", timestamp)
        self.end_headers()
        self.wfile.write(body)

    def forward(self):
        with self.upstream() as response:
            self.reply(response.status, response.read(), response.getheader("Skerry-Timestamp"))

    def forward_as_old_node(self):
        if "at=" in self.path:
            return self.reply(400, b"""{"error": "this request has no parameter 'at', only timeout, keyspace"}""")
        with self.upstream() as response:
            self.reply(response.status, response.read())

    def hang(self):
        self.server.stopped.wait()
        self.close_connection = True


class Proxy(ThreadingHTTPServer):
    """Stands in for a node, and calls `respond` with each `Exchange`."""

    request_queue_size = 128

    def __init__(self, respond):
        super().__init__(("127.0.0.1", 0), Exchange)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.respond = respond
        self.seen = []
        self.stopped = threading.Event()
        threading.Thread(target=self.serve_forever, args=[0.01], daemon=True).start()

    def __exit__(self, *exception):
        self.stopped.set()
        self.shutdown()
        self.server_close()

    def handle_error(self, request, address):
        pass

    def writes(self):
        return [plan for _, writes, plan in self.seen if writes]


class TestCase(unittest.TestCase):
    """Each test has a client, and a prefix of its own."""

    def setUp(self):
        self.prefix = uuid.uuid4().hex.encode() + b"/"
        self.client = self.connect(NODES)

    def connect(self, nodes, timeout=TIMEOUT, **options):
        return self.enterContext(Client(nodes, timeout=timeout, **options))

    def proxy(self, respond=Exchange.forward):
        return self.enterContext(Proxy(respond))

    def dead_node(self):
        """Returns the URL of a port that refuses connections."""
        reserved = self.enterContext(socket.socket())
        reserved.bind(("127.0.0.1", 0))
        return f"http://127.0.0.1:{reserved.getsockname()[1]}"

    def key(self, name):
        return self.prefix + name.encode()

    def fill(self, pairs):
        self.client.transaction(lambda txn: [txn.put(key, value) for key, value in pairs])


def next_commit(events):
    return next(event for event in events if isinstance(event, Commit))
