"""Sends each request to a node that works, and decides what a failure means.

All requests go to one node until it fails, and then to the next. A read is repeated after any failure of a node. A
write is repeated only if it certainly was not applied, so it must not be what discovers a broken node: unless the node
has just responded, an empty transaction goes first. That finds a node that hangs, is cut off, is too old, refuses the
certificate or has closed its connections, while it is still safe to try another.
"""

import json
import math
import random
import time
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import Any, NamedTuple
from urllib.parse import urlencode

import httpx

from ._errors import (
    ClosedError,
    ConflictError,
    ForbiddenError,
    InvalidRequestError,
    SkerryError,
    StorageFullError,
    TooLargeError,
    TooOldError,
    UnavailableError,
    UnknownOutcomeError,
)
from ._keys import from_json
from ._transport import Stream, Transport

# The limits of a node. It may close the connection of a larger request, which would leave the outcome unknown.
BODY_BYTES_MAX = 4 << 20
URL_BYTES_MAX = 65_000
NODE_TIMEOUT_S_MAX = 60
# How long after a response a node is trusted with a write.
TRUST_S = 1
# How long after a write's timeout the node's response may take. It says whether the write was applied.
WRITE_GRACE_S = 2
# The last attempt gets at least this long, so that it fails for a better reason than a lack of time.
ATTEMPT_S_MIN = 0.5
FIRST_PAUSE_S = 0.01
PAUSE_S_MAX = 1

ERRORS: Mapping[int, type[SkerryError]] = {
    400: InvalidRequestError,
    403: ForbiddenError,
    409: ConflictError,
    410: TooOldError,
    413: TooLargeError,
    414: TooLargeError,
    507: StorageFullError,
}
OLD_NODE = "it does not run a version of Skerry after 0.2.0, which this package needs"


@dataclass(frozen=True)
class Request:
    method: str
    path: str
    query: Mapping[str, bytes | str | int | None] = field(default_factory=dict)
    body: bytes = b""
    headers: Mapping[str, str] = field(default_factory=dict)
    writes: bool = False


class Response(NamedTuple):
    status: int
    timestamp: str
    body: bytes


def post(plan: object, *, at: str | None = None, writes: bool = False) -> Request:
    """Returns the request that runs a transaction on a node."""
    return Request("POST", "txn", {"at": at}, json.dumps(plan, separators=(",", ":")).encode(), writes=writes)


class NodeError(Exception):
    """A node has failed to serve a request that another node might serve."""

    def __init__(self, reason: str, *, may_be_applied: bool) -> None:
        super().__init__(reason)
        self.may_be_applied = may_be_applied


def response_error(status: int, body: bytes) -> SkerryError | NodeError:
    """Interprets an unsuccessful response, which may come from a proxy."""
    try:
        details: dict[str, Any] = json.loads(body)
        message = str(details["error"])
    except (ValueError, TypeError, KeyError):
        # Only Skerry's own 503 promises that nothing was written. Some proxies send one when they lose a response.
        details = {}
        message = f"status {status}: {body[:200].decode(errors='replace').strip()}"

    if status >= 500 and not (details and status in (500, 503, 507)):
        return NodeError(message, may_be_applied=True)
    if status in (408, 429, 503):
        return NodeError(message, may_be_applied=False)
    if status == 400 and "no parameter 'at'" in message:
        return NodeError(OLD_NODE, may_be_applied=False)

    error = ERRORS.get(status, SkerryError)(message)
    if isinstance(error, ConflictError) and "key" in details:
        error.key = from_json(details["key"])
    return error


class Backoff:
    """Paces the attempts of one operation until its time is up."""

    def __init__(self, transport: Transport, timeout: float) -> None:
        self._transport = transport
        self._deadline = time.monotonic() + timeout
        self._pause = FIRST_PAUSE_S
        self.failures: dict[str, NodeError] = {}

    def time_left(self) -> float:
        return self._deadline - time.monotonic()

    async def pause(self) -> bool:
        """Sleeps for a random and growing time. Returns whether another attempt may follow."""
        time_left = self.time_left()
        if time_left <= 0:
            return False

        await self._transport.sleep(min(random.uniform(0, self._pause), time_left))
        self._pause = min(2 * self._pause, PAUSE_S_MAX)
        return True


class Cluster:
    """The nodes of a cluster, of which `node` is in use."""

    def __init__(self, transport: Transport, nodes: Sequence[str], keyspace: str | None, timeout: float) -> None:
        self._transport = transport
        self._nodes = nodes
        self._keyspace = keyspace
        self._timeout = timeout
        self._trusted_until: dict[str, float] = {}
        self._is_closed = False
        self.node = nodes[0]

    async def close(self) -> None:
        self._is_closed = True
        await self._transport.close()

    def backoff(self, timeout: float | None = None) -> Backoff:
        return Backoff(self._transport, self._timeout if timeout is None else timeout)

    async def call(self, request: Request, timeout: float = 0) -> Response:
        """Returns the successful response of some node. For a get, that includes the 404 of a missing key.

        `timeout` can give the request more time than the client does.
        """
        async with self._transport.request_slot():
            backoff = self.backoff(max(timeout, self._timeout))
            while True:
                node = self.node
                try:
                    if request.writes:
                        return await self._write(node, request, backoff)
                    return await self._read(node, request, backoff)
                except NodeError as error:
                    await self.fail_over(node, error, backoff)

    async def probe(self, node: str, backoff: Backoff) -> None:
        """Raises `NodeError` unless the node has just responded, or does so now."""
        if time.monotonic() >= self._trusted_until.get(node, -math.inf):
            await self._read(node, post({}), backoff)

    async def fail_over(self, node: str, error: NodeError, backoff: Backoff) -> None:
        """Prepares another attempt after `node` has failed, or raises `UnavailableError` if the time is up."""
        self._leave(node)
        backoff.failures[node] = error
        if not await backoff.pause():
            reasons = "; ".join(f"{node}: {reason}" for node, reason in backoff.failures.items())
            raise UnavailableError(f"no node served the request in time ({reasons})") from error

    def _leave(self, node: str) -> None:
        self._trusted_until.pop(node, None)
        # Concurrent requests that fail on one node move on only once.
        if self.node == node:
            self.node = self._nodes[(self._nodes.index(node) + 1) % len(self._nodes)]

    def _attempt_timeout(self, backoff: Backoff) -> float:
        """Returns how long to wait for a node, so that there is time for two others."""
        share = self._timeout / min(len(self._nodes), 3)
        return min(share, max(backoff.time_left(), ATTEMPT_S_MIN), NODE_TIMEOUT_S_MAX)

    async def _read(self, node: str, request: Request, backoff: Backoff) -> Response:
        timeout = self._attempt_timeout(backoff)
        return await self._exchange(node, request, timeout, httpx.Timeout(timeout))

    async def _write(self, node: str, request: Request, backoff: Backoff) -> Response:
        await self.probe(node, backoff)

        node_timeout = max(math.ceil(min(backoff.time_left(), NODE_TIMEOUT_S_MAX)), 1)
        timeout = httpx.Timeout(node_timeout + WRITE_GRACE_S, connect=self._attempt_timeout(backoff))
        try:
            return await self._exchange(node, request, node_timeout, timeout)
        except NodeError as error:
            if not error.may_be_applied:
                raise
            self._leave(node)
            raise UnknownOutcomeError(f"the write may or may not have been applied ({node}: {error})") from error

    async def _exchange(self, node: str, request: Request, node_timeout: float, timeout: httpx.Timeout) -> Response:
        async with self.open(node, request, node_timeout, timeout) as stream:
            body = await stream.read()

        if stream.status not in (200, 204) and (request.method, stream.status) != ("GET", 404):
            raise response_error(stream.status, body)
        timestamp = stream.headers.get("Skerry-Timestamp")
        if timestamp is None:
            raise NodeError(OLD_NODE, may_be_applied=True)

        self._trusted_until[node] = time.monotonic() + TRUST_S
        return Response(stream.status, timestamp, body)

    @asynccontextmanager
    async def open(
        self, node: str, request: Request, node_timeout: float, timeout: httpx.Timeout
    ) -> AsyncIterator[Stream]:
        """Sends a request once. A failure of the connection, also while the body is read, raises `NodeError`."""
        if self._is_closed:
            raise ClosedError("the client is closed")

        seconds = min(math.ceil(node_timeout), NODE_TIMEOUT_S_MAX)
        query = {**request.query, "keyspace": self._keyspace, "timeout": seconds}
        given = {name: value for name, value in query.items() if value is not None}
        url = f"{node}/kv/{request.path}?{urlencode(given)}"
        if len(url) > URL_BYTES_MAX:
            raise TooLargeError("the key is too long for a URL")
        if len(request.body) > BODY_BYTES_MAX:
            raise TooLargeError(f"the request has {len(request.body)} bytes, and the limit is 4 MiB; split it up")

        extensions = {"timeout": timeout.as_dict()}
        sent = httpx.Request(request.method, url, content=request.body, headers=request.headers, extensions=extensions)
        try:
            async with self._transport.open(sent) as stream:
                yield stream
        except (httpx.RequestError, OSError) as error:
            has_connected = not isinstance(error, httpx.ConnectError | httpx.ConnectTimeout)
            raise NodeError(str(error) or type(error).__name__, may_be_applied=has_connected) from error
