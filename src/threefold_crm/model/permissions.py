"""The actor of a request, and the permissions of each role in one table for the API and the pages. Pure.

The actor limits the rows that a read returns, and each entry of the data log names it.

Invariant: the response to a customer does not reveal whether something exists that customers may not see. Every
operation that is not listed for customers answers "not found" (NotFound, 404), so guessing ids reveals nothing.
Employees may know what exists; they get "forbidden" (Forbidden, 403) for what is reserved to administrators.

This table covers operations. sql/repository.py limits the *rows* that a customer sees (by `RecordType.owner`).
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from typing import Final
from uuid import UUID

from threefold.kernel.errors import NotFound
from threefold_crm.model.crm_errors import Forbidden
from threefold_crm.model.record_types import CASES, CUSTOMER_READABLE, RECORD_TYPES

SEAT_NAME: Final = "Extra seat"  # followed by its number: the name of a login for a partner's agent


class UserRole(StrEnum):
    """What a user may do. A customer sees only the records of its own contact."""

    ADMINISTRATOR = "administrator"
    EMPLOYEE = "employee"
    CUSTOMER = "customer"


@dataclass(frozen=True, slots=True)
class Actor:
    """A user on a device, or the system itself (``user`` is None).

    ``contact``: the customer's own contact, set only for the role CUSTOMER.
    """

    role: UserRole
    user: UUID | None = None
    device: UUID | None = None
    contact: UUID | None = None
    name: str = "Threefold"

    @property
    def is_customer(self) -> bool:
        return self.role is UserRole.CUSTOMER

    @property
    def public_name(self) -> str:
        """The name for an e-mail to a customer. Empty for the system, and for an extra seat that was not renamed."""
        return "" if self.user is None or self.name.rstrip("0123456789 ") == SEAT_NAME else self.name

    @property
    def is_administrator(self) -> bool:
        return self.role is UserRole.ADMINISTRATOR


SYSTEM = Actor(UserRole.ADMINISTRATOR)


class Permission(StrEnum):
    """The operations of the permission table. Operations that are always allowed together share one name."""

    READ = "read"  # one record, or a list
    HISTORY = "history"  # the timeline, the state at an earlier time, the recycle bin
    CREATE = "create"
    CHANGE = "change"
    DELETE = "delete"  # and restore
    ANSWER = "answer"  # answer a case
    RATE = "rate"  # set the customer's satisfaction with a case
    WORK = "work"  # work on cases: status, assignee, watchers, the queue, merging two cases
    BULK = "bulk"  # change many records in one request: bulk requests, batches, imports
    EXPORT = "export"
    MERGE = "merge"  # merge duplicates
    ATTACH = "attach"  # read and add files; only employees can delete them
    SEARCH = "search"
    FEED = "feed"  # changes since a cursor
    VIEW = "view"  # saved views
    SELF = "self"  # the user's own identity and permissions
    ERASE = "erase"  # permanently erase a person
    ADMINISTER = "administer"  # webhooks and the settings of the whole CRM


class Access(StrEnum):
    ALLOWED = "allowed"
    FORBIDDEN = "forbidden"  # 403: the user may know that it exists, but not use it
    HIDDEN = "hidden"  # 404: the response does not reveal whether it exists


# Only administrators may do these with record types that are `administrators_only`.
WRITING: Final = frozenset(
    {Permission.CREATE, Permission.CHANGE, Permission.DELETE, Permission.BULK, Permission.MERGE, Permission.ATTACH}
)
FOR_ADMINISTRATORS: Final = frozenset({Permission.ERASE, Permission.ADMINISTER})

OWNED: Final = tuple(kind.name for kind in RECORD_TYPES.values() if kind.owner)
CUSTOMER_PERMISSIONS: Final[dict[Permission, frozenset[str]]] = {
    Permission.READ: frozenset({*OWNED, *CUSTOMER_READABLE}),
    Permission.CREATE: frozenset({*CASES, "interactions"}),
    Permission.ANSWER: frozenset(CASES),
    Permission.RATE: frozenset(CASES),
    Permission.ATTACH: frozenset(CASES),
}
# The fields that a customer may set when it reports an issue. The contact is always its own.
CUSTOMER_FIELDS: Final[dict[str, frozenset[str]]] = {
    **{
        name: frozenset(field.name for field in RECORD_TYPES[name].fields if field.customers_write) - {"satisfaction"}
        for name in CASES
    },
    "interactions": frozenset({"query_id", "request_id", "body"}),
}
# Operations that are allowed without a record type.
GENERAL_PERMISSIONS: Final = frozenset(
    {
        Permission.SELF,
        Permission.SEARCH,
        Permission.ATTACH,  # one file, by its own id
        Permission.FEED,
        Permission.VIEW,
        Permission.MERGE,
        Permission.BULK,
        Permission.ERASE,
        Permission.ADMINISTER,
    }
)
CUSTOMER_GENERAL_PERMISSIONS: Final = frozenset({Permission.SELF, Permission.SEARCH, Permission.ATTACH})


def access_for(role: UserRole, operation: Permission, kind: str = "") -> Access:
    """Whether a role may do an operation. ``kind``: the record type; empty if the operation has none."""
    if role is UserRole.ADMINISTRATOR:
        return Access.ALLOWED
    if role is UserRole.EMPLOYEE:
        forbidden = operation in FOR_ADMINISTRATORS or (
            operation in WRITING and kind != "" and RECORD_TYPES[kind].administrators_only
        )
        return Access.FORBIDDEN if forbidden else Access.ALLOWED
    allowed = kind in CUSTOMER_PERMISSIONS.get(operation, ()) if kind else operation in CUSTOMER_GENERAL_PERMISSIONS
    return Access.ALLOWED if allowed else Access.HIDDEN


def allows(actor: Actor, operation: Permission, kind: str = "") -> bool:
    """Whether the actor has the permission. The pages use it to decide which buttons to show."""
    return access_for(actor.role, operation, kind) is Access.ALLOWED


def check(actor: Actor, operation: Permission, kind: str = "") -> None:
    """Require that the actor has the permission. Raises NotFound or Forbidden otherwise."""
    result = access_for(actor.role, operation, kind)
    if result is Access.HIDDEN:
        raise NotFound("not found", hint="customers can see their own issues")
    if result is Access.FORBIDDEN:
        raise Forbidden("only administrators can do this", hint="ask an administrator to do it")
