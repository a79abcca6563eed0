"""The exceptions of the SDK. docs/reference/errors.md describes the reasons that they carry.

Only `AmbiguousError` and `CommitUnknownError` leave it open whether a write took effect. Arguments that the SDK can
check by itself raise `TypeError` or `ValueError`.
"""


class FlotillaError(Exception):
    """The base class, also raised for reasons that have no subclass, such as DISK_FULL.

    `reason` is the stable reason that a node gave, or None if the error did not come from a node. `key` is the key that
    caused a transaction's failure, if the node has named it.
    """

    def __init__(self, message: str, reason: str | None = None, key: bytes | None = None) -> None:
        super().__init__(message)
        self.reason = reason
        self.key = key

    def __str__(self) -> str:
        return f"{self.reason}: {self.args[0]}" if self.reason else str(self.args[0])


class AmbiguousError(FlotillaError):
    """The write may have been applied, or may still be.

    To find out, repeat exactly the same write through `client.resuming(error.request_id)` within a minute.
    """

    # The default lets pickle recreate the exception, as multiprocessing does.
    def __init__(self, message: str, request_id: bytes = b"") -> None:
        super().__init__(message, "AMBIGUOUS")
        self.request_id = request_id


class CommitUnknownError(FlotillaError):
    """The transaction may have committed. Call `client.outcome(error.handle)` before you run it again."""

    def __init__(self, message: str, handle: bytes = b"") -> None:
        super().__init__(message, "AMBIGUOUS")
        self.handle = handle


class UnavailableError(FlotillaError):
    """No node could serve the request in time, or no address accepts this client. It may succeed later."""


class OverloadedError(UnavailableError):
    """The cluster rejected the request for lack of capacity until the timeout. Reduce the load."""


class TlsError(FlotillaError):
    """The certificate files cannot be read, `ca.crt` verifies no node, or only one side uses TLS."""


class ClosedError(FlotillaError):
    """The client, transaction or iterator has been closed."""


class AuthenticationError(FlotillaError):
    """The certificate or the password was rejected, or logins are throttled."""


class PermissionDeniedError(FlotillaError):
    """The user lacks a grant or a role, which the message names."""


class InvalidRequestError(FlotillaError):
    """The request is malformed, or cannot be applied to the stored value."""


class TooLargeError(InvalidRequestError):
    """A key, value, request or transaction exceeds its limit."""


class ConflictError(FlotillaError):
    """The transaction was rolled back, and must run again from its beginning. `Client.run` does that."""


class LockedError(FlotillaError):
    """Another transaction holds a conflicting row lock, and the request could not wait any longer."""


class KeyExistsError(FlotillaError):
    """`Transaction.insert` found a value. The transaction may continue."""


class FencedError(FlotillaError):
    """The lock of a fence has been released or lost, a claim has ended, or a subscription's cursor has moved."""


class SessionExpiredError(FlotillaError):
    """The session has ended, so its locks and keys are gone."""


class LockTimeoutError(FlotillaError):
    """A `with` statement did not get its lock within the lock's timeout."""


class HistoryLostError(FlotillaError):
    """The timestamp or cursor is older than the retained history, or than a restore. Read the current data again."""
