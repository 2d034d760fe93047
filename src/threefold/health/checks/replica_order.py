"""Finds the nodes of a cluster that sort text differently than the others.

Replicas share the primary's indexes byte for byte. One with another C library or ICU misses rows, and after its
promotion it damages the indexes. The cluster's manager promotes it without us, so a warning is all that is possible.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Final

from threefold.kernel.errors import ThreefoldError
from threefold.kernel.output.finding import Finding, Severity
from threefold.postgres import hosts
from threefold.postgres.host_choice import Host
from threefold.postgres.sql import read_only_session
from threefold.protect.snapshot.database_needs import UNKNOWN_ORDER, read_needs
from threefold.storage.vault.server_record import Collation

SUBJECT: Final = "sort-order"
# Only a restart brings a server other libraries. A new database can bring another collation.
_STATE: Final = "SELECT concat(pg_postmaster_start_time(), ' ', max(oid), ' ', count(*)) AS state FROM pg_database"
_measured: dict[str, tuple[str, Sequence[Collation]]] = {}  # by address: `_STATE`, and the collations then


async def of_nodes(dsn: str, session: str, timeout_s: float) -> dict[str, Finding | None]:
    """Compare how the hosts of ``dsn`` sort text, and return the result as an entry of a forecast.

    The result is empty unless at least two hosts answer. ``session`` is the application_name to connect with.
    """
    nodes = hosts.split(dsn) if hosts.has_several(dsn) else []
    answers = await asyncio.gather(*(_collations(each, session, timeout_s) for each in nodes))
    known = {node.name: found for node, found in zip(nodes, answers, strict=True) if found is not None}
    return {SUBJECT: disagreement(known)} if len(known) > 1 else {}


def disagreement(nodes: Mapping[str, Sequence[Collation]]) -> Finding | None:
    """Return a warning about the first collation whose order differs between the nodes, or None. Pure."""
    orders: dict[Collation, dict[str, list[str]]] = {}
    for name, collations in nodes.items():
        measured = {each.definition: each.sorting for each in collations if each.sorting not in {"", UNKNOWN_ORDER}}
        for definition, sorting in measured.items():
            orders.setdefault(definition, {}).setdefault(sorting, []).append(name)
    for definition, groups in orders.items():
        if len(groups) > 1:
            first, *others = (", ".join(names) for names in groups.values())
            return Finding(
                SUBJECT,
                Severity.WARNING,
                f"text is sorted by {definition.locale} differently on {first} than on {', '.join(others)}: a replica "
                "with another order than the primary misses rows, and needs a REINDEX after its promotion",
                "give all nodes the same operating system or image",
            )
    return None


async def _collations(node: Host, session: str, timeout_s: float) -> Sequence[Collation] | None:
    """Return the measured collations of one node, or None if it does not answer in time.

    They are measured again only after a restart of the node, or when its databases have changed.
    """
    with suppress(ThreefoldError, TimeoutError):
        async with asyncio.timeout(timeout_s):
            async with read_only_session(node.dsn, application_name=session, timeout_s=timeout_s) as sql:
                (row,) = await sql.rows(_STATE)
            if _measured.get(node.name, ("",))[0] != row["state"]:
                databases, _ = await read_needs(node.dsn, session)
                _measured[node.name] = row["state"], [each for database in databases for each in database.collations]
            return _measured[node.name][1]
    return None
