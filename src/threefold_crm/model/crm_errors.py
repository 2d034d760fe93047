"""Error classes of the CRM, in addition to those of the kernel. Pure.

Each class has its own HTTP status, because the client reacts differently to each: correct the fields, give up,
resolve the conflict, read the record again, or retry.
"""

from __future__ import annotations

from collections.abc import Mapping

from threefold.kernel.errors import BadInput, ThreefoldError, Unavailable


class Invalid(BadInput):
    """Invalid fields or parameters. HTTP 422. ``fields``: the reason for each."""

    def __init__(self, message: str, fields: Mapping[str, str] | None = None, *, hint: str = "") -> None:
        super().__init__(message, hint=hint)
        self.fields = dict(fields or {})


class Forbidden(ThreefoldError):
    """The user lacks the permission; a retry does not help. HTTP 403."""


class Conflict(ThreefoldError):
    """The request conflicts with the current state: a duplicate, for example. HTTP 409.

    ``fields``: for a change to many records, the reason for each record that failed.
    """

    def __init__(self, message: str, fields: Mapping[str, str] | None = None, *, hint: str = "") -> None:
        super().__init__(message, hint=hint)
        self.fields = dict(fields or {})


class InProgress(Conflict):
    """A request with the same Idempotency-Key has not ended yet. HTTP 409 with Retry-After."""


class Stale(ThreefoldError):
    """The record has changed since the client read it: the client reads it again and decides. HTTP 412.

    ``fields``: for a change to many records, the reason for each record that failed.
    """

    def __init__(self, message: str, fields: Mapping[str, str] | None = None, *, hint: str = "") -> None:
        super().__init__(message, hint=hint)
        self.fields = dict(fields or {})


class NotSaved(Unavailable):
    """The change is not confirmed as durable: it may or may not be in the database. HTTP 503.

    A retry with the same Idempotency-Key returns the outcome.
    """


class ConnectionLost(Unavailable, kind="Lost"):
    """The database connection broke before anything was written. HTTP 503.

    The caller repeats a read once before it reports this error.
    """


class InvalidValue(ValueError):
    """One invalid value. The message is a predicate that follows the field's name, such as "is required"."""
