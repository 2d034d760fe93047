"""Translates errors of PostgreSQL into errors of the CRM.

Before COMMIT is sent, an error means that nothing was written. After that, only an error that PostgreSQL reports for
the transaction means this; after a lost connection the outcome is unknown (`NotSaved`).
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import psycopg
from psycopg import errors

from threefold.kernel.errors import ThreefoldError, Unavailable
from threefold_crm.model.errors import Conflict, ConnectionLost, Invalid, NotSaved

# Unique constraint: (field, message).
UNIQUE_CONSTRAINTS: Final[Mapping[str, tuple[str, str]]] = {
    "users_email": ("email", "another user has this email address"),
    "products_sku": ("sku", "another product has this SKU"),
    "tags_name": ("name", "a tag with this name already exists"),
    "prices_of_product": ("valid_from", "the product already has a price in this currency from that day"),
    "policies_of_case": ("priority", "a policy for this priority already exists"),
    "taggings_record": ("tag_id", "the record already has this tag"),
}
_TIMEOUT_ERRORS: Final = (errors.QueryCanceled, errors.LockNotAvailable)
_RETRY_ERRORS: Final = (errors.DeadlockDetected, errors.SerializationFailure)


def translate_error(error: psycopg.Error, *, committing: bool = False) -> ThreefoldError:  # noqa: C901, PLR0911 - a table
    """The CRM's error for a PostgreSQL error. Raises ``error`` itself if only a bug in the CRM can cause it."""
    if isinstance(error, errors.UniqueViolation):
        return _duplicate(error)
    if isinstance(error, errors.ForeignKeyViolation):
        column = (error.diag.constraint_name or "").removeprefix(f"{error.diag.table_name}_").removesuffix("_fkey")
        return Invalid("a referenced record does not exist", {column: "record not found"})
    if isinstance(error, (errors.CheckViolation, errors.NotNullViolation)):
        return _not_allowed(error)
    if isinstance(error, errors.DataError):
        return Invalid("PostgreSQL cannot store a value", hint=(error.diag.message_primary or "").lower())
    if isinstance(error, _RETRY_ERRORS):
        return Unavailable("the change conflicted with a concurrent one; nothing was saved", hint="try again")
    if isinstance(error, errors.ReadOnlySqlTransaction):
        return Unavailable("the database does not accept changes at the moment", hint="wait a moment and try again")
    if isinstance(error, errors.InFailedSqlTransaction):
        return NotSaved("an earlier statement of the transaction failed; nothing was saved", hint="try again")
    if committing:
        return NotSaved(
            "the connection was lost before the change was confirmed",
            hint="retry with the same Idempotency-Key: the response says whether it was saved",
        )
    if isinstance(error, _TIMEOUT_ERRORS):
        return Unavailable(
            "the database took too long; the statement was cancelled", hint="request less, or try again later"
        )
    if isinstance(error, (psycopg.OperationalError, psycopg.InterfaceError)):
        return ConnectionLost("the connection to the database was lost; nothing was changed", hint="try again")
    raise error


def _not_allowed(error: psycopg.Error) -> Invalid:
    name = error.diag.constraint_name or error.diag.column_name or ""
    if name == "seat_locked":
        hint = "unlock the seat on the page of an open incident"
        return Invalid("this login is a locked extra seat", {"active": f"is locked: {hint}"}, hint=hint)
    column = name.removeprefix(f"{error.diag.table_name}_").removesuffix("_check")
    return Invalid("a value is not allowed", {column: "this value is not allowed"})


def _duplicate(error: errors.UniqueViolation) -> ThreefoldError:
    name = error.diag.constraint_name or ""
    if name in UNIQUE_CONSTRAINTS:
        _, message = UNIQUE_CONSTRAINTS[name]
        return Conflict(message, hint="use another value, or change the existing record")
    if name.endswith("_pkey"):
        return Conflict("a record with this id already exists or existed", hint="generate a new id")
    return Conflict("the record already exists")
