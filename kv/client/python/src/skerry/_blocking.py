"""The blocking client: `AsyncClient` over a transport that never suspends, with each call run to its end."""

import inspect
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator
from contextlib import AsyncExitStack, contextmanager
from typing import Self, TypeVar, cast

from ._client import AsyncClient
from ._keys import Data, Pair
from ._transaction import AsyncTransaction, Isolation
from ._transport import BlockingTransport
from ._watch import Event

T = TypeVar("T")


def run(call: Awaitable[T]) -> T:
    try:
        next(call.__await__())
    except StopIteration as end:
        return cast(T, end.value)
    raise AssertionError("a blocking call never suspends")


def iterate(items: AsyncIterator[T]) -> Iterator[T]:
    while True:
        try:
            yield run(anext(items))
        except StopAsyncIteration:
            return


class NonSuspendingClient(AsyncClient):
    _transport_type = BlockingTransport


class Transaction:
    """The argument of the function that `Client.transaction` runs. It reads one snapshot, and its own writes."""

    def __init__(self, txn: AsyncTransaction) -> None:
        self._txn = txn

    def get(self, key: Data) -> bytes | None:
        """Returns the value of a key, or `None` if it does not exist."""
        return run(self._txn.get(key))

    def get_many(self, keys: Iterable[Data]) -> list[bytes | None]:
        """Returns the value of each key, in the same order."""
        return run(self._txn.get_many(keys))

    def scan(
        self,
        *,
        start: Data = b"",
        end: Data = b"",
        prefix: Data = b"",
        limit: int | None = None,
        reverse: bool = False,
        keys_only: bool = False,
    ) -> Iterator[Pair]:
        """Like `Client.scan`, and sees the writes that the transaction made before this call."""
        return iterate(
            self._txn.scan(start=start, end=end, prefix=prefix, limit=limit, reverse=reverse, keys_only=keys_only)
        )

    def put(self, key: Data, value: Data) -> None:
        """Sets a key when the transaction commits."""
        self._txn.put(key, value)

    def delete(self, key: Data) -> None:
        """Deletes a key when the transaction commits."""
        self._txn.delete(key)

    def add(self, key: Data, delta: int) -> None:
        """Adds to a decimal value when the transaction commits, without reading it. A missing key counts as 0."""
        self._txn.add(key, delta)


class Client:
    """A blocking client, which threads may share. Keys and values are bytes, or text that is stored as UTF-8.

    `nodes` are the URLs of schedulers or nodes, in the order in which to try them. A request tries them for `timeout`
    seconds. `keyspace` needs API version 2. `tls` has the cluster's authority and the client's certificate.
    """

    def __init__(
        self,
        nodes: str | Iterable[str],
        *,
        timeout: float = 10,
        keyspace: str | None = None,
        tls: ssl.SSLContext | None = None,
    ) -> None:
        self._client = NonSuspendingClient(nodes, timeout=timeout, keyspace=keyspace, tls=tls)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def close(self) -> None:
        """Closes all connections."""
        run(self._client.aclose())

    def get(self, key: Data) -> bytes | None:
        """Returns the value of a key, or `None` if it does not exist."""
        return run(self._client.get(key))

    def get_many(self, keys: Iterable[Data]) -> list[bytes | None]:
        """Returns the value of each key in one snapshot, in the same order."""
        return run(self._client.get_many(keys))

    def scan(
        self,
        *,
        start: Data = b"",
        end: Data = b"",
        prefix: Data = b"",
        limit: int | None = None,
        reverse: bool = False,
        keys_only: bool = False,
    ) -> Iterator[Pair]:
        """Iterates over the pairs from `start` up to, but without, `end` whose keys begin with `prefix`.

        All pages come from one snapshot. With `keys_only`, the values are empty.
        """
        return iterate(
            self._client.scan(start=start, end=end, prefix=prefix, limit=limit, reverse=reverse, keys_only=keys_only)
        )

    def put(self, key: Data, value: Data) -> None:
        """Sets a key."""
        run(self._client.put(key, value))

    def delete(self, key: Data) -> None:
        """Deletes a key, whether or not it exists."""
        run(self._client.delete(key))

    def add(self, key: Data, delta: int) -> int:
        """Adds to a decimal value of 64 bits, and returns the sum. A missing key counts as 0."""
        return run(self._client.add(key, delta))

    def transaction(
        self,
        work: Callable[[Transaction], T],
        *,
        isolation: Isolation = "serializable",
        timeout: float | None = None,
    ) -> T:
        """Runs `work`, commits its writes, and returns its result. If `work` raises, nothing is written.

        After a conflict, `work` runs again for up to `timeout` seconds, by default those of the client. A longer
        timeout also gives a large commit more time.
        """

        async def blocking_work(txn: AsyncTransaction) -> T:
            result = work(Transaction(txn))
            if inspect.iscoroutine(result):
                result.close()
                raise TypeError("Client cannot run an async function; use AsyncClient")
            return result

        return run(self._client.transaction(blocking_work, isolation=isolation, timeout=timeout))

    @contextmanager
    def watch(
        self,
        *,
        start: Data = b"",
        end: Data = b"",
        prefix: Data = b"",
        since: str | int = "now",
        name: str | None = None,
    ) -> Iterator[Iterator[Event]]:
        """Opens a watch for a `with` block, which iterates over the events. It resumes by itself after a failure.

        `since` is "now", "snapshot", a timestamp, or the token of an event. With a `name`, the cluster keeps the
        history that the watch needs for a day.
        """
        stack = AsyncExitStack()
        watch = self._client.watch(start=start, end=end, prefix=prefix, since=since, name=name)
        try:
            yield iterate(run(stack.enter_async_context(watch)))
        finally:
            run(stack.aclose())
