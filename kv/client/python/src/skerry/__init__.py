"""A client for the transactional keys of Skerry, over its HTTP API. docs/use/python.md is the guide.

`AsyncClient` has all the logic. `Client` runs the same coroutines over a transport that blocks instead of suspending,
so it needs no event loop.
"""

from ._blocking import Client, Transaction
from ._client import AsyncClient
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
from ._transaction import AsyncTransaction, Isolation
from ._watch import Checkpoint, Commit, DeleteRange, Event, Reload

__all__ = [
    "AsyncClient",
    "AsyncTransaction",
    "Checkpoint",
    "Client",
    "ClosedError",
    "Commit",
    "ConflictError",
    "DeleteRange",
    "Event",
    "ForbiddenError",
    "InvalidRequestError",
    "Isolation",
    "Reload",
    "SkerryError",
    "StorageFullError",
    "TooLargeError",
    "TooOldError",
    "Transaction",
    "UnavailableError",
    "UnknownOutcomeError",
]
