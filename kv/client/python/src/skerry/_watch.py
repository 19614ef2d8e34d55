"""A watch that outlives its connections, by resuming from the token of the last event.

A node would repeat the events that follow that token, so events without a token are held back until the next token
arrives. A reload may be too large for that. It is passed on at once, and if it is interrupted, a snapshot replaces it.
"""

import json
from collections.abc import AsyncGenerator, AsyncIterator
from dataclasses import dataclass
from typing import Any

import httpx

from ._cluster import Cluster, NodeError, Request, response_error
from ._errors import ClosedError, SkerryError
from ._keys import Pair, Range, from_json
from ._transport import Stream

# A node sends something at least every 15 seconds, so a connection that is silent for longer is broken.
SILENCE_S_MAX = 20
# How long a node may take to open a watch.
OPEN_TIMEOUT_S = 10
# A watch that was open gives up once it has failed to resume for this long.
RESUME_TIMEOUT_S = 60


@dataclass(frozen=True)
class BaseEvent:
    timestamp: int
    token: str | None
    """Pass it to `watch` as `since` to continue after this event. Every checkpoint has one."""


@dataclass(frozen=True)
class Commit(BaseEvent):
    """A transaction has written these keys. The value of a deleted key is `None`."""

    changes: list[tuple[bytes, bytes | None]]


@dataclass(frozen=True)
class DeleteRange(BaseEvent):
    """All keys from `start` up to `end` were deleted. An empty `end` is unbounded."""

    start: bytes
    end: bytes


@dataclass(frozen=True)
class Reload(BaseEvent):
    """The range from `start` up to `end` has exactly these pairs. An empty `end` is unbounded."""

    start: bytes
    end: bytes
    pairs: list[Pair]


@dataclass(frozen=True)
class Checkpoint(BaseEvent):
    """All changes up to the timestamp have been delivered. One arrives about every second."""


Event = Commit | DeleteRange | Reload | Checkpoint


def to_event(message: dict[str, Any], token: str | None) -> Event:
    timestamp = int(message["ts"])
    match message:
        case {"type": "commit", "changes": items}:
            changes = [
                (from_json(item["key"]), None if item["value"] is None else from_json(item["value"])) for item in items
            ]
            return Commit(timestamp, token, changes)
        case {"type": "delete_range", "start": start, "end": end}:
            return DeleteRange(timestamp, token, from_json(start), from_json(end))
        case {"type": "reload", "start": start, "end": end, "pairs": items}:
            pairs = [(from_json(item["key"]), from_json(item["value"])) for item in items]
            return Reload(timestamp, token, from_json(start), from_json(end), pairs)
        case {"type": "checkpoint"}:
            return Checkpoint(timestamp, token)
    raise SkerryError(f"this package does not know events of the type {message['type']}; upgrade it")


async def messages(stream: Stream) -> AsyncIterator[tuple[dict[str, Any], str | None]]:
    """Yields each complete server-sent event with its token, and raises the error that ends the stream."""
    if stream.status != 200:
        raise response_error(stream.status, await stream.read())

    unfinished = bytearray()
    async for chunk in stream.chunks:
        unfinished += chunk
        if b"\n" not in chunk:
            continue

        *frames, unfinished = unfinished.split(b"\n\n")
        for frame in frames:
            fields = dict(line.partition(": ")[::2] for line in frame.decode().split("\n"))
            if "data" not in fields:
                continue
            message = json.loads(fields["data"])
            if message["type"] == "error":
                raise response_error(message["status"], fields["data"].encode())
            yield message, fields.get("id")
    raise NodeError("the node has ended the watch", may_be_applied=False)


async def watch(cluster: Cluster, keys: Range, since: str, name: str | None) -> AsyncGenerator[Event | None, None]:
    """Yields `None` whenever a node has opened the watch, and otherwise its events."""
    headers = {} if name is None else {"Skerry-Watch-Name": name}
    backoff = cluster.backoff()
    has_opened = False
    while True:
        node = cluster.node
        request = Request("GET", "watch/txn", {"start": keys.start, "end": keys.end, "from": since}, headers=headers)
        held_back: list[Event] = []
        has_progressed = False
        try:
            await cluster.probe(node, backoff)
            async with cluster.open(node, request, OPEN_TIMEOUT_S, httpx.Timeout(SILENCE_S_MAX)) as stream:
                async for message, token in messages(stream):
                    if message["type"] == "start":
                        since = token or "snapshot"
                        has_progressed = not has_opened
                        has_opened = True
                        yield None
                        continue

                    held_back.append(to_event(message, token))
                    if token is not None or message["type"] == "reload":
                        since = token or "snapshot"
                        has_progressed = True
                        for event in held_back:
                            yield event
                        held_back.clear()
        except NodeError as error:
            if has_progressed:
                backoff = cluster.backoff(RESUME_TIMEOUT_S)
            await cluster.fail_over(node, error, backoff)


class Events(AsyncIterator[Event]):
    """The events of `watch`. A generator ends once it is cancelled, which must not end a loop silently."""

    def __init__(self, events: AsyncIterator[Event | None]) -> None:
        self._events = events

    async def __anext__(self) -> Event:
        async for event in self._events:
            if event is not None:
                return event
        raise ClosedError("the watch has failed, or was closed or cancelled; open another from the last token")
