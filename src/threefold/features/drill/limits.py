"""The sentences that say what a drill has not checked. They are limits of the method, not deviations. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from threefold.features.drill.application import ApplicationCheck
from threefold.features.drill.new_machine import Needs

_FILES: Final = "Files outside the database, such as attachments and uploads, were not recovered or checked."
_ALWAYS: Final = (
    "The rows were not compared with production's.",
    "The copy had the drill's access rules, so the clients' rules in pg_hba.conf and their addresses were not tried.",
    "The recovery time does not include the decision, or the set-up of a machine and of the application.",
)
_CRM: Final = "The CRM's mail servers, webhooks, erasure ledger and telephone system were not tried."


def general_limits(wanted: ApplicationCheck, sets: Sequence[str], *, has_crm: bool) -> Iterator[str]:
    """Yield the sentences that say what a drill with these settings does not check.

    ``sets`` holds the names in [[files]]. With sets, the drill finds out later which files the command can reach.
    """
    command = wanted.command and not sets
    readers = [name for name, used in (("command", command), ("test instance", wanted.url)) if used]
    files = f"Files outside the database and outside [[files]] ({', '.join(sets)}) were not recovered or checked."
    yield (files if sets else _FILES) + (
        f" The {' and the '.join(readers)} may have read production's files." if readers else ""
    )
    yield from _ALWAYS
    if not wanted.url:
        yield "The roles' own passwords were not tried: the drill set new ones in the copy."
    if has_crm:
        yield _CRM


def machine_limits(needs: Needs, replaced: Sequence[str]) -> Iterator[str]:
    """Yield the sentences that say what the drill does not prove about a recovery on a new machine.

    ``replaced`` names the primary's settings for which the copy had other values.
    """
    lists = {"extensions": needs.extensions, "locales": needs.locales}
    named = "".join(f"; {kind}: {', '.join(names)}" for kind, names in lists.items() if names)
    yield f"A new machine needs the software that the copy took from this one: PostgreSQL with its dictionaries{named}."
    if replaced:
        yield f"The copy did not start with the primary's values of {', '.join(replaced)}."
