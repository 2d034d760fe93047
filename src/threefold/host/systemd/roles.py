"""Names the unit of each role, and reads the role from a name. Pure."""

from __future__ import annotations

import re
from typing import Final

from threefold.host.process_table import Role
from threefold.kernel.errors import BadInput

_NAME: Final = r"[A-Za-z0-9][A-Za-z0-9_.-]{0,99}"
_UNIT: Final = re.compile(rf"threefold-({'|'.join(Role)})(?:-all|(?:-[A-Za-z0-9-]+)?@({_NAME}))\.(?:service|timer)")


def parse_roles(values: list[str] | None) -> list[Role]:
    """The values of ``--role``, each with one name or several separated by commas. Raises BadInput."""
    names = [name.strip() for value in values or () for name in value.split(",")]
    for name in names:
        if name not in set(Role):
            raise BadInput(f"unknown role {name!r}", hint=f"the roles are: {', '.join(Role)}")
    return [role for role in Role if role in names]


def service_name(role: Role, system: str | None, part: str = "") -> str:
    """Name a service. Raises BadInput.

    ``system``: None for the service that all systems share. ``part``: the store, where each has its own service.
    """
    if system is None:
        return f"threefold-{role}-all"
    if not re.fullmatch(_NAME, system):
        raise BadInput(f"invalid name {system!r} for a service", hint="use letters, digits and hyphens, such as crm-2")
    return f"threefold-{role}{f'-{part}' if part else ''}@{system}"


def bridge_name(service: str) -> str:
    """Name the unit that does the work of a service during its restart."""
    return service.replace("@", "-bridge@", 1)


def is_bridge(unit: str) -> bool:
    return unit.startswith((f"threefold-{Role.PROTECT}-bridge@", f"threefold-{Role.FILES}-bridge@"))


def parse_unit(file_name: str) -> tuple[Role, str | None] | None:
    """The role and the system of a unit; None for another program's."""
    match = _UNIT.fullmatch(file_name)
    return (Role(match[1]), match[2]) if match else None
