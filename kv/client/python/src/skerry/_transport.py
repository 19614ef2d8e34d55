"""The only code that differs between blocking and asyncio clients: connections and sleeping."""

import asyncio
import os
import ssl
import time
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, aclosing, asynccontextmanager, closing, nullcontext
from typing import Generic, NamedTuple, Protocol, TypeVar

import httpx

# A node closes a connection that is idle for 30 seconds. Closing it much earlier keeps a write from crossing that.
# The pool is unlimited, because a watch keeps its connection.
POOL_LIMITS = httpx.Limits(max_connections=None, max_keepalive_connections=None, keepalive_expiry=4)
# Further tasks wait. More connections would be slower, because httpx checks all of them for each request.
CONCURRENT_REQUESTS_MAX = 16

T = TypeVar("T")


class Owned(Generic[T]):
    """A value that is created anew for each owner, such as a process. Two owners must never share a connection."""

    def __init__(self, create: Callable[[], T], owner: Callable[[], object]) -> None:
        self._create = create
        self._owner = owner
        self._current: tuple[object, T] | None = None

    def get(self) -> T:
        owner = self._owner()
        current = self._current
        if current is None or current[0] != owner:
            current = self._current = (owner, self._create())
        return current[1]


def event_loop() -> object:
    return os.getpid(), asyncio.get_running_loop()


class Stream(NamedTuple):
    """A response whose body has not been read yet."""

    status: int
    headers: httpx.Headers
    chunks: AsyncIterator[bytes]

    async def read(self) -> bytes:
        return b"".join([chunk async for chunk in self.chunks])


class Transport(Protocol):
    def __init__(self, tls: ssl.SSLContext | None) -> None: ...
    def request_slot(self) -> AbstractAsyncContextManager[None]: ...
    def open(self, request: httpx.Request) -> AbstractAsyncContextManager[Stream]: ...
    async def sleep(self, seconds: float) -> None: ...
    async def close(self) -> None: ...


class AsyncioTransport(Transport):
    def __init__(self, tls: ssl.SSLContext | None) -> None:
        self._pool = Owned(lambda: httpx.AsyncHTTPTransport(verify=tls or True, limits=POOL_LIMITS), event_loop)
        self._slots = Owned(lambda: asyncio.Semaphore(CONCURRENT_REQUESTS_MAX), event_loop)

    def request_slot(self) -> AbstractAsyncContextManager[None]:
        return self._slots.get()

    @asynccontextmanager
    async def open(self, request: httpx.Request) -> AsyncIterator[Stream]:
        async with aclosing(await self._pool.get().handle_async_request(request)) as response:
            yield Stream(response.status_code, response.headers, response.aiter_bytes())

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def close(self) -> None:
        await self._pool.get().aclose()


class BlockingTransport(Transport):
    """Its coroutines block the thread, and never suspend."""

    def __init__(self, tls: ssl.SSLContext | None) -> None:
        self._pool = Owned(lambda: httpx.HTTPTransport(verify=tls or True, limits=POOL_LIMITS), os.getpid)
        # Created now, so that threads do not each create one.
        self._pool.get()

    def request_slot(self) -> AbstractAsyncContextManager[None]:
        return nullcontext()

    @asynccontextmanager
    async def open(self, request: httpx.Request) -> AsyncIterator[Stream]:
        async def chunks() -> AsyncIterator[bytes]:
            for chunk in response.iter_bytes():
                yield chunk

        with closing(self._pool.get().handle_request(request)) as response:
            yield Stream(response.status_code, response.headers, chunks())

    async def sleep(self, seconds: float) -> None:
        time.sleep(seconds)

    async def close(self) -> None:
        self._pool.get().close()
