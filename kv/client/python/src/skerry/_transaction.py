"""A transaction that spans requests, without state on any node.

The first read fixes the snapshot. Writes are buffered, and laid over what later reads return. The commit sends them
with the keys and ranges that the caller has seen, and the node applies them only if those are unchanged.
"""

import asyncio
import json
import operator
import re
import threading
from collections import deque
from collections.abc import AsyncIterator, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Literal

from ._cluster import Cluster, Request, Response, post
from ._errors import ClosedError, InvalidRequestError, SkerryError, TooLargeError
from ._keys import Data, Pair, Range, from_json, to_bytes, to_json

Isolation = Literal["serializable", "snapshot"]

Write = bytes | None | int
"""A new value, a deletion, or an amount to add to the stored value."""

# The most keys in one page of a scan, or in one request of `get_many`.
PAGE_KEYS_MAX = 1000


def apply(write: Write, stored: bytes | None) -> bytes | None:
    """Returns a key's value after a write."""
    if not isinstance(write, int):
        return write

    if stored is not None and not re.fullmatch(rb"[+-]?[0-9]+", stored):
        raise InvalidRequestError("cannot add to a value that is not a decimal number")
    total = int(stored or 0) + write
    if not -(2**63) <= total < 2**63:
        raise InvalidRequestError("the sum does not fit into 64 bits")
    return b"%d" % total


def operation(key: bytes, write: Write) -> dict[str, object]:
    match write:
        case None:
            return {"op": "delete", "key": to_json(key)}
        case int():
            return {"op": "add", "key": to_json(key), "delta": write}
        case _:
            return {"op": "put", "key": to_json(key), "value": to_json(write)}


@dataclass
class Scan:
    range: Range
    limit: int | None
    reverse: bool
    keys_only: bool
    seen: Range | None = None
    """The part of the range that the caller has seen so far."""

    def precedes(self, key: bytes, other: bytes) -> bool:
        return key > other if self.reverse else key < other


class AsyncTransaction:
    """The argument of the function that `AsyncClient.transaction` runs. Tasks may use it concurrently."""

    def __init__(self, cluster: Cluster, isolation: Isolation = "serializable") -> None:
        self._cluster = cluster
        self._isolation = isolation
        self._snapshot: str | None = None
        self._snapshot_lock = threading.Lock()
        self._writes: dict[bytes, Write] = {}
        self._read_keys: set[bytes] = set()
        self._scans: list[Scan] = []
        self._read_error: SkerryError | None = None
        self._pending_reads: set[object] = set()
        self._has_ended = False

    async def get(self, key: Data) -> bytes | None:
        """Returns the value of a key, or `None` if it does not exist."""
        return (await self.get_many([key]))[0]

    async def get_many(self, keys: Iterable[Data]) -> list[bytes | None]:
        """Returns the value of each key, in the same order."""
        self._check_open()
        if isinstance(keys, str | bytes):
            raise TypeError("get_many takes a list of keys")

        wanted = [to_bytes(key) for key in keys]
        writes = {key: self._writes[key] for key in wanted if key in self._writes}
        unknown = [key for key in dict.fromkeys(wanted) if key not in writes or isinstance(writes[key], int)]
        with self._reading():
            stored = dict(zip(unknown, await self._fetch(unknown), strict=True))
            self._read_keys.update(unknown)
            return [apply(writes[key], stored.get(key)) if key in writes else stored[key] for key in wanted]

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
        """Iterates over the pairs from `start` up to, but without, `end` whose keys begin with `prefix`.

        It sees the writes that the transaction made before this call. With `keys_only`, the values are empty.
        """
        self._check_open()
        if limit is not None and operator.index(limit) < 0:
            raise ValueError("limit must not be negative")

        scan = Scan(Range.of(start, end, prefix), limit, reverse, keys_only)
        self._scans.append(scan)
        writes = {key: write for key, write in self._writes.copy().items() if scan.range.contains(key)}
        return self._iterate(scan, writes)

    def put(self, key: Data, value: Data) -> None:
        """Sets a key when the transaction commits."""
        self._check_open()
        self._writes[to_bytes(key)] = to_bytes(value)

    def delete(self, key: Data) -> None:
        """Deletes a key when the transaction commits."""
        self._check_open()
        self._writes[to_bytes(key)] = None

    def add(self, key: Data, delta: int) -> None:
        """Adds to a decimal value when the transaction commits, without reading it. A missing key counts as 0."""
        self._check_open()
        key = to_bytes(key)
        delta = operator.index(delta)
        earlier = self._writes.get(key, 0)
        self._writes[key] = earlier + delta if isinstance(earlier, int) else apply(delta, earlier)

    def _check_open(self) -> None:
        if self._has_ended:
            raise ClosedError("the transaction has ended; use it only inside the function that received it")

    @contextmanager
    def _reading(self) -> Iterator[None]:
        """Remembers a failed read. What the caller concludes from it cannot be validated, so it prevents the commit."""
        try:
            yield
        except SkerryError as error:
            self._read_error = error
            raise
        except asyncio.CancelledError:
            self._read_error = InvalidRequestError("the transaction cannot write, because a read was cancelled")
            raise

    async def _read(self, request: Request) -> Response:
        """Sends a read at the snapshot. Of concurrent first reads, one fixes the snapshot and the others repeat."""
        while True:
            at = self._snapshot
            read = object()
            self._pending_reads.add(read)
            try:
                response = await self._cluster.call(replace(request, query={**request.query, "at": at}))
            finally:
                self._pending_reads.remove(read)
            self._check_open()
            with self._snapshot_lock:
                self._snapshot = self._snapshot or response.timestamp
            if at is not None or response.timestamp == self._snapshot:
                return response

    async def _fetch(self, keys: list[bytes]) -> list[bytes | None]:
        """Returns the values in the snapshot. Halves a list whose keys or values do not fit into one request."""
        if not keys:
            return []
        if len(keys) == 1:
            # In a path, HTTP libraries and proxies would rewrite keys such as `..`.
            response = await self._read(Request("GET", "txn/", {"key": keys[0]}))
            return [None if response.status == 404 else response.body]

        if len(keys) <= PAGE_KEYS_MAX:
            try:
                response = await self._read(post({"then": [{"op": "get", "key": to_json(key)} for key in keys]}))
                return [None if value is None else from_json(value) for value in json.loads(response.body)["values"]]
            except TooLargeError:
                pass
        middle = len(keys) // 2
        return await self._fetch(keys[:middle]) + await self._fetch(keys[middle:])

    async def _iterate(self, scan: Scan, writes: dict[bytes, Write]) -> AsyncIterator[Pair]:
        """Yields the result of a scan, and records how far the caller has come before it sees each pair."""
        self._check_open()
        if scan.limit == 0 or scan.range.is_empty():
            return

        count = 0
        with self._reading():
            async for key, value in self._merge(scan, writes):
                if key in writes:
                    is_value_needless = scan.keys_only and writes[key] is not None
                    value = b"" if is_value_needless else apply(writes[key], value)
                if value is None:
                    continue

                scan.seen = scan.range.through(key, scan.reverse)
                yield key, value
                self._check_open()
                count += 1
                if count == scan.limit:
                    return
        scan.seen = scan.range

    async def _merge(self, scan: Scan, writes: dict[bytes, Write]) -> AsyncIterator[tuple[bytes, bytes | None]]:
        """Yields each key that is stored or written, in the order of the scan, with its stored value."""
        written = deque(sorted(writes, reverse=scan.reverse))
        query: dict[str, bytes | str | int] = {
            "start": scan.range.start,
            "end": scan.range.end,
            # Each write may hide one stored key.
            "limit": min((scan.limit or PAGE_KEYS_MAX) + len(writes), PAGE_KEYS_MAX),
            "reverse": "true" if scan.reverse else "false",
            "keys_only": "true" if scan.keys_only else "false",
        }
        while True:
            page = json.loads((await self._read(Request("GET", "txn", query))).body)
            for item in page["items"]:
                key = from_json(item["key"])
                while written and scan.precedes(written[0], key):
                    yield written.popleft(), None
                if written and written[0] == key:
                    written.popleft()
                yield key, from_json(item.get("value", ""))

            if "cursor" not in page:
                break
            query["cursor"] = page["cursor"]

        for key in written:
            yield key, None

    async def _commit(self, timeout: float) -> None:
        # The writes that would follow such a read are missing, as after a task that nobody has awaited.
        if self._pending_reads:
            raise InvalidRequestError("the transaction did not await all of its reads")
        if not self._writes:
            return
        if self._read_error is not None:
            raise self._read_error

        plan = {"then": [operation(key, write) for key, write in self._writes.items()]}
        if self._snapshot is not None:
            plan["read"] = self._must_be_unchanged()
        await self._cluster.call(post(plan, at=self._snapshot, writes=True), timeout)

    def _must_be_unchanged(self) -> list[dict[str, object]]:
        if self._isolation == "snapshot":
            return [{"key": to_json(key)} for key in self._writes]

        keys: list[dict[str, object]] = [{"key": to_json(key)} for key in sorted(self._read_keys)]
        ranges = sorted({(scan.seen, bool(scan.keys_only)) for scan in self._scans if scan.seen is not None})
        return keys + [
            {"start": to_json(seen.start), "end": to_json(seen.end), "keys_only": keys_only}
            for seen, keys_only in ranges
        ]
