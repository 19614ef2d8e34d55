"""The errors that callers see."""


class SkerryError(Exception):
    """The base of all errors. Each but `UnknownOutcomeError` means that nothing was written, or ever will be."""


class UnknownOutcomeError(SkerryError):
    """The write may have been applied, or may still be."""


class UnavailableError(SkerryError):
    """No node served the request in time."""


class ConflictError(SkerryError):
    """Other transactions kept changing the same keys until the time was up."""

    key: bytes | None = None
    """The key of the last conflict, if it is known."""


class TooLargeError(SkerryError):
    """The key, value or transaction does not fit into one request."""


class TooOldError(SkerryError):
    """Garbage collection has removed the versions that a snapshot or a watch needs."""


class ForbiddenError(SkerryError):
    """The client may not use these keys, or the keyspace does not exist."""


class StorageFullError(SkerryError):
    """A quota is exceeded, or the disks are full."""


class InvalidRequestError(SkerryError):
    """The request cannot succeed, such as an addition to a value that is not a number."""


class ClosedError(SkerryError):
    """The client was closed, or the transaction or watch has ended."""
