"""Prevents a copy of a database from connecting to other servers while the original still works.

The main danger is a logical subscription: the copy's worker would take over the original's slot at the publisher, and
the original would lose rows. So a copy starts with `WORKERS_OFF`. Its subscriptions are then disabled and detached from
their slots before a worker can start; otherwise DROP SUBSCRIPTION on the copy would drop the original's slot. Libraries
whose workers connect to other servers are not loaded. Foreign servers are only listed, because they are used only by
queries.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from threefold.kernel.output.sql_text import setting_list
from threefold.postgres.server.single_user import SingleUser

WORKERS_OFF: Final = {"max_logical_replication_workers": "0"}
PRELOADED: Final = "shared_preload_libraries"
DECIDED: Final = frozenset({PRELOADED, *WORKERS_OFF})  # a copy has its own values, which override --set
# Libraries whose workers run jobs, send requests or replicate.
_LIBRARIES: Final = ("pg_cron", "pg_net", "pglogical", "spock", "bdr", "pgactive")
_SETTINGS: Final = ("archive_command", "archive_library", "primary_conninfo")  # emptied by overrides.SEVERED

# pg_subscription is shared by all databases; ALTER SUBSCRIPTION works only in a subscription's own. No session can open
# a database whose DROP was interrupted (datconnlimit -2), and such a database has no subscriptions. `threefold source`
# names its subscription after its publication (features/managed_database/databases.py).
_DATABASES: Final = """\
SELECT d.datname AS database, s.subname AS name, s.subslotname AS slot, s.subenabled AS enabled, \
quote_ident(s.subname) AS quoted, quote_literal(s.subslotname) AS quoted_slot, \
s.subname ~ '^threefold_.+_[0-9a-f]{8}$' AND s.subpublications = ARRAY[left(s.subname, -9)] AS follows_source \
FROM pg_database d LEFT JOIN pg_subscription s ON s.subdbid = d.oid \
WHERE d.datconnlimit <> -2 AND (s.oid IS NOT NULL OR (d.datallowconn AND NOT d.datistemplate)) ORDER BY 1, 2"""
_FOREIGN: Final = """\
SELECT 'foreign server' AS kind, s.srvname AS name, w.fdwname AS through \
FROM pg_foreign_server s JOIN pg_foreign_data_wrapper w ON w.oid = s.srvfdw \
UNION ALL SELECT 'extension', extname, '' FROM pg_extension WHERE extname IN ('dblink', 'http', 'plsh') ORDER BY 1, 2"""


@dataclass(frozen=True, slots=True)
class OutboundConnection:
    """Something in a database that connects to other servers, such as a subscription or a foreign server.

    If it was disabled, ``enable`` has the SQL that enables it again, or ``advice`` says what to do instead. With
    neither, it is still enabled.
    """

    kind: str  # subscription, library, setting, foreign server, extension
    name: str
    database: str = ""
    enable: str = ""
    advice: str = ""

    @property
    def sentence(self) -> str:
        """Return the note for the user: that it is disabled and how to go on, or that it can reach other servers."""
        where = f" in database {self.database}" if self.database else ""
        if self.advice:
            return f"{self.kind} {self.name}{where} is disabled; {self.advice}"
        if self.enable:
            return f"{self.kind} {self.name}{where} is disabled; to enable it: {self.enable}"
        return f"{self.kind} {self.name}{where} can reach other servers when it is used"


def libraries_kept(preloaded: str) -> str:
    """Return a value of ``shared_preload_libraries`` without the libraries whose workers connect to other servers."""
    return ",".join(each for each in setting_list(preloaded) if _base(each) not in _LIBRARIES)


def switched_off(settings: Mapping[str, str]) -> Iterator[OutboundConnection]:
    """Yield the libraries and settings of the old server that a copy runs without, each with the SQL to enable it."""
    preloaded = setting_list(settings.get(PRELOADED, ""))
    libraries = ", ".join(f"'{each}'" for each in preloaded)
    for each in preloaded:
        if _base(each) in _LIBRARIES:
            yield OutboundConnection(
                "library", _base(each), enable=f"ALTER SYSTEM SET {PRELOADED} = {libraries}; then restart"
            )
    for name in _SETTINGS:
        if settings.get(name):
            archive_hint = "" if name == "primary_conninfo" else "; ALTER SYSTEM SET archive_mode = 'on'; then restart"
            yield OutboundConnection("setting", name, enable=f"ALTER SYSTEM SET {name} = '...'{archive_hint}")


async def separate(single: SingleUser, port: int) -> tuple[list[OutboundConnection], list[OutboundConnection]]:
    """Disable the subscriptions of a stopped server, and detach them from their slots at the publishers.

    Returns two lists: the subscriptions that were disabled, and the foreign servers and extensions that can still reach
    other servers. ``port`` is the server's, for the advice.
    """
    rows = await single.run("template1", query=_DATABASES)
    subscriptions = [row for row in rows if row["name"] is not None]
    named: list[OutboundConnection] = []
    for database in dict.fromkeys(str(row["database"]) for row in rows):
        own = [row for row in subscriptions if row["database"] == database]
        found = await single.run(database, _disabling(own), _FOREIGN)
        named += [OutboundConnection(row["kind"], _through(row), database) for row in found]
    return [_disabled(row, port) for row in subscriptions if row["enabled"] or row["slot"]], named


def _disabled(row: Mapping[str, Any], port: int) -> OutboundConnection:
    """Describe a subscription that was disabled, with the way to enable it again. ``row`` is from `_DATABASES`."""
    if not row["follows_source"]:
        return OutboundConnection("subscription", row["name"], row["database"], _enabling(row))
    advice = (  # the slot of this subscription belongs to the live copy
        f"to work with this copy: `threefold source promote --port {port}`; if its server replaces the one in "
        "[system], to follow the source again: `threefold source init --again`"
    )
    return OutboundConnection("subscription", row["name"], row["database"], advice=advice)


def _disabling(subscriptions: Sequence[Mapping[str, Any]]) -> list[str]:
    """Return the SQL statements that disable these subscriptions, and detach them from their slots."""
    return [
        f"ALTER SUBSCRIPTION {row['quoted']} {change}"
        for row in subscriptions
        for change in ("DISABLE", "SET (slot_name = NONE)")
    ]


def _enabling(row: Mapping[str, Any]) -> str:
    """Return the SQL that gives a disabled subscription its slot back, and enables it if it was enabled."""
    slot = f"ALTER SUBSCRIPTION {row['quoted']} SET (slot_name = {row['quoted_slot']})" if row["slot"] else ""
    enable = f"ALTER SUBSCRIPTION {row['quoted']} ENABLE" if row["enabled"] else ""
    return "; ".join(each for each in (slot, enable) if each)


def _through(row: Mapping[str, Any]) -> str:
    """Return the name of a foreign server with its wrapper, as in ``billing (postgres_fdw)``, or of an extension."""
    return f"{row['name']} ({row['through']})" if row["through"] else str(row["name"])


def _base(library: str) -> str:
    """Return the bare name of a library: ``$libdir/pg_cron.so`` gives pg_cron."""
    return library.rpartition("/")[2].removesuffix(".so")
