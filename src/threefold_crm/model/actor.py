"""The actor of a request: it limits the rows that a read returns, and each entry of the data log names it. Pure."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from typing import Final
from uuid import UUID

SEAT_NAME: Final = "Extra seat"  # followed by its number: the name of a login for a partner's agent


class Role(StrEnum):
    """What a user may do. A customer sees only the records of its own contact."""

    ADMINISTRATOR = "administrator"
    EMPLOYEE = "employee"
    CUSTOMER = "customer"


@dataclass(frozen=True, slots=True)
class Actor:
    """A user on a device, or the system itself (``user`` is None).

    ``contact``: the customer's own contact, set only for the role CUSTOMER.
    """

    role: Role
    user: UUID | None = None
    device: UUID | None = None
    contact: UUID | None = None
    name: str = "Threefold"

    @property
    def is_customer(self) -> bool:
        return self.role is Role.CUSTOMER

    @property
    def public_name(self) -> str:
        """The name for an e-mail to a customer. Empty for the system, and for an extra seat that was not renamed."""
        return "" if self.user is None or self.name.rstrip("0123456789 ") == SEAT_NAME else self.name

    @property
    def is_administrator(self) -> bool:
        return self.role is Role.ADMINISTRATOR


SYSTEM = Actor(Role.ADMINISTRATOR)
