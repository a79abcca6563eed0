"""Classifies a failed attempt: which exception it is, whether it may have been applied, and where to retry it."""

import enum

import grpc
from google.protobuf.message import DecodeError
from google.rpc.error_details_pb2 import ErrorInfo, RetryInfo
from google.rpc.status_pb2 import Status

from flotilla import errors


class Retry(enum.Enum):
    NEVER = enum.auto()
    # The node works, but cannot serve the request yet, or is cut off from the range's leader.
    LATER = enum.auto()
    # The node has failed, and gets no requests until it passes a health check.
    OTHER_NODE = enum.auto()


_REASONS: dict[str, tuple[type[errors.FlotillaError], Retry]] = {
    # The retry loop reports these two as AmbiguousError if the request is a write.
    "AMBIGUOUS": (errors.UnavailableError, Retry.LATER),
    "STALLED": (errors.UnavailableError, Retry.LATER),
    "DEADLINE_EXCEEDED": (errors.UnavailableError, Retry.LATER),
    "RANGE_UNAVAILABLE": (errors.UnavailableError, Retry.LATER),
    "NODE_NOT_SERVING": (errors.UnavailableError, Retry.OTHER_NODE),
    "NOT_INITIALIZED": (errors.UnavailableError, Retry.OTHER_NODE),
    "OVERLOADED": (errors.OverloadedError, Retry.LATER),
    "RETRY_TXN": (errors.ConflictError, Retry.LATER),
    "TXN_ABORTED": (errors.ConflictError, Retry.LATER),
    "LOCKED": (errors.LockedError, Retry.LATER),
    "KEY_EXISTS": (errors.KeyExistsError, Retry.NEVER),
    "FENCED": (errors.FencedError, Retry.NEVER),
    "SESSION_EXPIRED": (errors.SessionExpiredError, Retry.NEVER),
    "UNAUTHENTICATED": (errors.AuthenticationError, Retry.NEVER),
    "LOGIN_THROTTLED": (errors.AuthenticationError, Retry.NEVER),
    "PERMISSION_DENIED": (errors.PermissionDeniedError, Retry.NEVER),
    "INVALID": (errors.InvalidRequestError, Retry.NEVER),
    "FUTURE_TIMESTAMP": (errors.InvalidRequestError, Retry.NEVER),
    "TOO_LARGE": (errors.TooLargeError, Retry.NEVER),
    "TXN_TOO_LARGE": (errors.TooLargeError, Retry.NEVER),
    "BELOW_GC_THRESHOLD": (errors.HistoryLostError, Retry.NEVER),
    "HISTORY_RESET": (errors.HistoryLostError, Retry.NEVER),
}
# The codes with which gRPC or a proxy reports a broken connection.
_TRANSPORT_CODES = {
    grpc.StatusCode.ABORTED,
    grpc.StatusCode.CANCELLED,
    grpc.StatusCode.DEADLINE_EXCEEDED,
    grpc.StatusCode.INTERNAL,
    grpc.StatusCode.UNAVAILABLE,
    grpc.StatusCode.UNKNOWN,
}
# gRPC reports why a TLS handshake has failed only in its message. If the wording changes, a request fails at its
# deadline instead of at once.
_UNVERIFIED = "cannot verify {}; check ca.crt and the names in its certificate"
_TLS_MESSAGES = {
    "CERTIFICATE_VERIFY_FAILED": _UNVERIFIED,
    "Hostname Verification Check failed": _UNVERIFIED,
    "NO_APPLICATION_PROTOCOL": "{} does not serve gRPC; use the client port, by default 26257",
    "WRONG_VERSION_NUMBER": "{} does not use TLS; pass insecure=True if the nodes run with --insecure",
}


class Failure(Exception):
    """A failed attempt. Applications never see it: they get its `error` if no other attempt follows.

    If `misconfigured`, waiting does not help with this address. The request fails once that is so for all addresses.
    """

    def __init__(
        self, error: errors.FlotillaError, retry: Retry, *, maybe_applied: bool = False, misconfigured: bool = False
    ) -> None:
        super().__init__(error)
        self.error = error
        self.retry = retry
        self.maybe_applied = maybe_applied
        self.misconfigured = misconfigured
        # The delay in seconds that the node has requested.
        self.retry_after = 0.0


def rejected(reason: str, message: str, key: bytes | None = None) -> Failure:
    """Classifies an error that a node has reported."""
    error, retry = _REASONS.get(reason, (errors.FlotillaError, Retry.NEVER))
    return Failure(error(message, reason, key), retry, maybe_applied=reason in ("AMBIGUOUS", "STALLED"))


def no_response(message: str, retry: Retry = Retry.OTHER_NODE) -> Failure:
    """Returns the failure of a request that may have reached its node."""
    return Failure(errors.UnavailableError(message), retry, maybe_applied=True)


def not_connected(failure: Failure, uses_tls: bool) -> Failure:
    """Returns the failure of a request that was not sent, because the health check before it ended with `failure`."""
    failure.maybe_applied = False
    status = failure.__cause__
    if not isinstance(status, grpc.aio.AioRpcError) or failure.misconfigured or failure.error.reason:
        return failure
    advice = "check that a node is running, and that this is its client port (by default 26257) and not its peer port"
    if uses_tls:
        advice += ", and that the client certificate was issued for this cluster"
    # A peer port has no health service, and with TLS it rejects every client certificate. gRPC reports the TLS alert
    # of a rejection as corrupted data.
    misconfigured = status.code() is grpc.StatusCode.UNIMPLEMENTED or "TSI_DATA_CORRUPTED" in str(failure.error)
    return Failure(errors.UnavailableError(f"{failure.error}; {advice}"), Retry.OTHER_NODE, misconfigured=misconfigured)


def from_status(status: grpc.aio.AioRpcError, address: str) -> Failure:
    """Classifies the status of an RPC."""
    message = status.details() or status.code().name
    info, retry_info = ErrorInfo(), RetryInfo()
    try:
        details = (status.trailing_metadata() or grpc.aio.Metadata()).get("grpc-status-details-bin")
        for detail in Status.FromString(details if isinstance(details, bytes) else b"").details:
            _ = detail.Unpack(info) or detail.Unpack(retry_info)
    except DecodeError:
        info.Clear()
    if info.domain == "flotilla":
        failure = rejected(info.reason, message)
        failure.retry_after = retry_info.retry_delay.ToNanoseconds() / 1e9
        return failure
    for text, advice in _TLS_MESSAGES.items():
        if text in message:
            error = errors.TlsError(f"{advice.format(address)}: {message}")
            return Failure(error, Retry.OTHER_NODE, maybe_applied=True, misconfigured=True)
    # A node's own advice names options of the command line.
    if status.code() is grpc.StatusCode.UNAUTHENTICATED and "requires TLS" in message:
        error = errors.TlsError(f"{address} requires TLS; pass certs_dir and user instead of insecure=True")
        return Failure(error, Retry.OTHER_NODE, misconfigured=True)
    if status.code() in _TRANSPORT_CODES:
        return no_response(f"{address}: {message}")
    description = ": ".join(filter(None, [address, status.code().name, status.details()]))
    return Failure(errors.FlotillaError(description), Retry.NEVER, maybe_applied=True)
