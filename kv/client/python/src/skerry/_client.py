"""The client for asyncio."""

import json
import operator
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import aclosing, asynccontextmanager
from typing import Self, TypeVar, get_args

from ._cluster import Cluster, Request, post
from ._errors import ConflictError
from ._keys import Data, Pair, Range, to_bytes
from ._transaction import AsyncTransaction, Isolation, operation
from ._transport import AsyncioTransport, Transport
from ._watch import Event, Events, watch

T = TypeVar("T")


def node_urls(nodes: str | Iterable[str], has_tls: bool) -> list[str]:
    scheme = "https://" if has_tls else "http://"
    addresses = nodes.split(",") if isinstance(nodes, str) else nodes
    urls = [(address if "://" in address else scheme + address).rstrip("/") for address in addresses]
    if not urls:
        raise ValueError("a client needs the address of at least one node")
    for url in urls:
        if not url.startswith((scheme, "https://")):
            raise ValueError(f"{url} must begin with {scheme}")
    return list(dict.fromkeys(urls))


class AsyncClient:
    """A client for asyncio, which tasks may share. Its arguments and methods are those of `Client`."""

    _transport_type: type[Transport] = AsyncioTransport

    def __init__(
        self,
        nodes: str | Iterable[str],
        *,
        timeout: float = 10,
        keyspace: str | None = None,
        tls: ssl.SSLContext | None = None,
    ) -> None:
        if not timeout > 0:
            raise ValueError("timeout must be positive")
        self._cluster = Cluster(self._transport_type(tls), node_urls(nodes, tls is not None), keyspace, timeout)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self.aclose()

    async def aclose(self) -> None:
        await self._cluster.close()

    async def get(self, key: Data) -> bytes | None:
        return await AsyncTransaction(self._cluster).get(key)

    async def get_many(self, keys: Iterable[Data]) -> list[bytes | None]:
        return await AsyncTransaction(self._cluster).get_many(keys)

    def scan(
        self,
        *,
        start: Data = b"",
        end: Data = b"",
        prefix: Data = b"",
        limit: int | None = None,
        reverse: bool = False,
        keys_only: bool = False,
    ) -> AsyncIterator[Pair]:
        txn = AsyncTransaction(self._cluster)
        return txn.scan(start=start, end=end, prefix=prefix, limit=limit, reverse=reverse, keys_only=keys_only)

    async def put(self, key: Data, value: Data) -> None:
        await self._cluster.call(Request("PUT", "txn/", {"key": to_bytes(key)}, to_bytes(value), writes=True))

    async def delete(self, key: Data) -> None:
        await self._cluster.call(Request("DELETE", "txn/", {"key": to_bytes(key)}, writes=True))

    async def add(self, key: Data, delta: int) -> int:
        plan = {"then": [operation(to_bytes(key), operator.index(delta))]}
        response = await self._cluster.call(post(plan, writes=True))
        return int(json.loads(response.body)["values"][0])

    async def transaction(
        self,
        work: Callable[[AsyncTransaction], Awaitable[T]],
        *,
        isolation: Isolation = "serializable",
        timeout: float | None = None,
    ) -> T:
        if isolation not in get_args(Isolation):
            raise ValueError("isolation must be 'serializable' or 'snapshot'")

        backoff = None
        while True:
            txn = AsyncTransaction(self._cluster, isolation)
            try:
                result = await work(txn)
            finally:
                txn._has_ended = True

            try:
                await txn._commit(timeout or 0)
                return result
            except ConflictError as conflict:
                # The timeout counts from the first conflict, however long the work takes.
                backoff = backoff or self._cluster.backoff(timeout)
                # The cluster reports a conflict on a key when it is this client's turn, which a pause would waste.
                has_turn = conflict.key is not None and backoff.time_left() > 0
                if not (has_turn or await backoff.pause()):
                    raise

    @asynccontextmanager
    async def watch(
        self,
        *,
        start: Data = b"",
        end: Data = b"",
        prefix: Data = b"",
        since: str | int = "now",
        name: str | None = None,
    ) -> AsyncIterator[AsyncIterator[Event]]:
        async with aclosing(watch(self._cluster, Range.of(start, end, prefix), str(since), name)) as events:
            # Wait until the watch is open, so that it sees every write in the caller's block.
            await anext(events)
            yield Events(events)
