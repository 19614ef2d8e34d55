"""The only code that differs between blocking and asyncio clients: connections and sleeping."""

import asyncio
import ssl
import time
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, aclosing, asynccontextmanager, closing, nullcontext
from typing import NamedTuple, Protocol

import httpx

# A node closes a connection that is idle for 30 seconds. Closing it much earlier keeps a write from crossing that.
# The pool is unlimited, because a watch keeps its connection.
POOL_LIMITS = httpx.Limits(max_connections=None, max_keepalive_connections=None, keepalive_expiry=4)
# Further tasks wait. More connections would be slower, because httpx checks all of them for each request.
CONCURRENT_REQUESTS_MAX = 16


class Stream(NamedTuple):
    """A response whose body has not been read yet."""

    status: int
    headers: httpx.Headers
    chunks: AsyncIterator[bytes]

    async def read(self) -> bytes:
        return b"".join([chunk async for chunk in self.chunks])


class Transport(Protocol):
    request_slot: AbstractAsyncContextManager[None]

    def __init__(self, tls: ssl.SSLContext | None) -> None: ...
    def open(self, request: httpx.Request) -> AbstractAsyncContextManager[Stream]: ...
    async def sleep(self, seconds: float) -> None: ...
    async def close(self) -> None: ...


class AsyncioTransport(Transport):
    def __init__(self, tls: ssl.SSLContext | None) -> None:
        self._pool = httpx.AsyncHTTPTransport(verify=tls or True, limits=POOL_LIMITS)
        self.request_slot = asyncio.Semaphore(CONCURRENT_REQUESTS_MAX)

    @asynccontextmanager
    async def open(self, request: httpx.Request) -> AsyncIterator[Stream]:
        async with aclosing(await self._pool.handle_async_request(request)) as response:
            yield Stream(response.status_code, response.headers, response.aiter_bytes())

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def close(self) -> None:
        await self._pool.aclose()


class BlockingTransport(Transport):
    """Its coroutines block the thread, and never suspend."""

    def __init__(self, tls: ssl.SSLContext | None) -> None:
        self._pool = httpx.HTTPTransport(verify=tls or True, limits=POOL_LIMITS)
        self.request_slot = nullcontext()

    @asynccontextmanager
    async def open(self, request: httpx.Request) -> AsyncIterator[Stream]:
        async def chunks() -> AsyncIterator[bytes]:
            for chunk in response.iter_bytes():
                yield chunk

        with closing(self._pool.handle_request(request)) as response:
            yield Stream(response.status_code, response.headers, chunks())

    async def sleep(self, seconds: float) -> None:
        time.sleep(seconds)

    async def close(self) -> None:
        self._pool.close()
