"""Keys, values and ranges, and their form in JSON."""

from base64 import b64decode, b64encode
from typing import NamedTuple, Self

Data = bytes | str
"""A key or value as callers give it. Text is stored as UTF-8."""

Pair = tuple[bytes, bytes]
JsonBytes = str | dict[str, str]


def to_bytes(data: Data) -> bytes:
    # Unlike `bytes`, `memoryview` refuses an integer.
    return data.encode() if isinstance(data, str) else bytes(memoryview(data))


def to_json(data: bytes) -> JsonBytes:
    if data.isascii() and data.decode().isprintable():
        return data.decode()
    return {"base64": b64encode(data).decode()}


def from_json(data: JsonBytes) -> bytes:
    return data.encode() if isinstance(data, str) else b64decode(data["base64"])


class Range(NamedTuple):
    """The keys from `start` up to, but without, `end`. An empty `end` is unbounded."""

    start: bytes
    end: bytes

    @classmethod
    def of(cls, start: Data, end: Data, prefix: Data) -> Self:
        """Returns the keys between `start` and `end` that begin with `prefix`."""
        prefix = to_bytes(prefix)
        stem = prefix.rstrip(b"\xff")
        prefix_end = stem[:-1] + bytes([stem[-1] + 1]) if stem else b""
        ends = [bound for bound in (to_bytes(end), prefix_end) if bound]
        return cls(max(to_bytes(start), prefix), min(ends, default=b""))

    def contains(self, key: bytes) -> bool:
        return self.start <= key and (not self.end or key < self.end)

    def is_empty(self) -> bool:
        return not self.contains(self.start)

    def through(self, key: bytes, reverse: bool) -> "Range":
        """Returns the part that a scan has covered once it has returned `key`."""
        return Range(key, self.end) if reverse else Range(self.start, key + b"\0")
