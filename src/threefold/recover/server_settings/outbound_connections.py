"""Decides whether a recovered server may connect to other servers: a successor may, an isolated copy may not.

A copy of a database must not connect to other servers while the original still works. The main danger is a logical
subscription: the copy's worker would take over the original's slot at the publisher, and the original would lose rows.
So a copy starts with `WORKERS_OFF`. Its subscriptions are then disabled and detached from their slots before a worker
can start; otherwise DROP SUBSCRIPTION on the copy would drop the original's slot. Libraries whose workers connect to
other servers are not loaded. Foreign servers are only listed, because they are used only by queries.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final

from threefold.kernel.clock import Clock
from threefold.kernel.errors import Unavailable
from threefold.kernel.output.notes import Detail
from threefold.kernel.output.progress import Progress
from threefold.kernel.output.sql_text import setting_list
from threefold.postgres.server.process import Server
from threefold.postgres.server.single_user import SingleUser
from threefold.recover import conf_overrides
from threefold.recover.folder.durable_writes import write_durably
from threefold.recover.point.protected_server import ProtectedServer
from threefold.recover.postgresql_conf import effective
from threefold.recover.server_settings.configure import AUTO_CONF
from threefold.recover.server_settings.original_server import Decision, decide, decide_again

WORKERS_OFF: Final = {"max_logical_replication_workers": "0"}
PRELOADED: Final = "shared_preload_libraries"
DECIDED: Final = frozenset({PRELOADED, *WORKERS_OFF})  # a copy has its own values, which override --set
# Libraries whose workers run jobs, send requests or replicate.
_LIBRARIES: Final = ("pg_cron", "pg_net", "pglogical", "spock", "bdr", "pgactive")
_SETTINGS: Final = ("archive_command", "archive_library", "primary_conninfo")  # emptied by overrides.SEVERED

# pg_subscription is shared by all databases; ALTER SUBSCRIPTION works only in a subscription's own. No session can open
# a database whose DROP was interrupted (datconnlimit -2), and such a database has no subscriptions. `threefold source`
# names its subscription after its publication (features/managed_database/copy_databases.py).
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

_ARCHIVING: Final = frozenset({"archive_mode", "archive_command", "archive_library"})
_DRILL: Final = Decision(isolated=True, reason="it is a drill")
PARTIAL: Final = Decision(isolated=True, reason="--only was given", by_option=True)
_WORKERS: Final = "max_logical_replication_workers"
_ENABLE: Final = (
    "run ALTER SUBSCRIPTION ... DISABLE and ALTER SUBSCRIPTION ... SET (slot_name = NONE) for those that the copy must "
    f"not use, or that you drop; then ALTER SYSTEM RESET {_WORKERS}, and restart"
)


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


@dataclass
class OutboundConnections:
    """Controls whether the recovered server keeps its subscriptions, scheduled jobs and archiving.

    ``decision`` says whether the server is an isolated copy. It is None if the original is not checked; subscriptions
    are then kept, and archiving is off. For the result of the recovery, ``disabled`` lists what was switched off, and
    ``named`` what can still reach other servers. ``last_check`` is the caller's check, which raises an error to end the
    recovery.
    """

    progress: Progress
    decision: Decision | None = None
    disabled: list[OutboundConnection] = field(default_factory=list)
    named: list[OutboundConnection] = field(default_factory=list)
    last_check: Callable[[], Awaitable[None]] | None = None
    _before: Mapping[str, str] = field(default_factory=dict)
    _deciding: asyncio.Task[Decision] | None = None
    _protected: ProtectedServer | None = None

    @classmethod
    def of(
        cls,
        protected: ProtectedServer | None,
        clock: Clock,
        progress: Progress,
        *,
        production: bool,
        drill: bool = False,
        isolated: bool = False,
        looks_back: bool = False,
    ) -> OutboundConnections:
        """Decide from the options whether the recovered server is an isolated copy, or begin to check the original.

        That check takes seconds, and runs in the background. `decided` waits for its result.
        """
        if drill:
            return cls(progress, _DRILL)
        if isolated:
            return cls(progress, Decision(isolated=True, reason="--isolated was given", by_option=True))
        if production:
            return cls(progress, Decision(isolated=False, reason="--production was given", by_option=True))
        if looks_back:
            return cls(progress, Decision(isolated=True, reason="an earlier moment lacks all later saves"))
        deciding = asyncio.create_task(decide(protected, clock)) if protected else None
        return cls(progress, _deciding=deciding, _protected=protected)

    @property
    def isolated(self) -> bool:
        """Tell whether the recovered server is a copy that must not connect to other servers."""
        return self.decision is not None and self.decision.isolated

    async def decided(self) -> None:
        """Run the caller's last check, and wait until it is decided whether the server is an isolated copy.

        If the original was checked earlier, it is checked again, because it may have come back during the restore.
        """
        if self.last_check is not None:
            await self.last_check()
        if self._deciding is None or self._protected is None:
            return
        earlier = self._deciding.done()
        self.decision = await self._deciding
        if earlier:
            self.decision = await decide_again(self.decision, self._protected)

    async def original_is_back(self) -> bool:
        """Check again, long after `decided`, whether an original that counted as lost shows a sign of life."""
        if self._protected is None or self.decision is None or self.isolated:
            return False
        return (await decide_again(self.decision, self._protected)).isolated

    def start_overrides(
        self, severed: Mapping[str, str], before: Mapping[str, str], *, started: bool, advice: str = ""
    ) -> dict[str, str]:
        """Choose the settings that keep the server from connecting to others, as far as its role requires that.

        ``severed`` has the overrides so far, which switch archiving off, and the result replaces them. A successor gets
        its archiving back. A copy also runs without replication workers, and without libraries that connect to other
        servers.

        ``before`` has the old server's settings. ``started`` says that the recovery starts the server, and calls
        `separate` later; otherwise the replication workers of a copy stay disabled. ``advice`` says how to enable a
        setting, where ALTER SYSTEM is not the way.
        """
        self._before = dict(before)
        if self.decision is None:
            return dict(severed)
        if not self.isolated:
            self.progress.note(
                Detail(
                    "subscriptions, scheduled jobs and archiving stay as they were, because "
                    f"{self.decision.reason}. If the old server still works, stop one of the two"
                )
            )
            return {name: value for name, value in severed.items() if name not in _ARCHIVING}
        if self.decision is PARTIAL:
            self.progress.note("this is a copy with its own system identifier: it cannot take the old server's place")
        elif self.decision is not _DRILL:
            self.progress.note(
                Detail(
                    f"this is a copy, because {self.decision.reason}: it does not connect to other servers by itself. "
                    "With --production it takes the old server's place"
                )
            )
        self._record_disabled(
            *(replace(each, enable="", advice=advice) if advice else each for each in switched_off(before))
        )
        if not started:
            self._workers_stay_off()
        settings = {**severed, **WORKERS_OFF}
        if libraries := before.get(PRELOADED):
            settings[PRELOADED] = libraries_kept(libraries)
        return settings

    async def separate(self, server: Server) -> None:
        """Disable the subscriptions of a promoted copy, and start it again with its replication workers allowed.

        Nothing is done unless the server is an isolated copy.
        """
        if not self.isolated:
            return
        self.progress.step("separate", "disabling the copy's subscriptions", unit="databases")
        await server.stop("fast")
        single = SingleUser(server.binaries, server.data_dir, server.account, server.settings, server.before_exec)
        try:
            disabled, named = await separate(single, server.port)
        except Unavailable as error:  # the copy is complete, and safe while its workers are disabled
            self.progress.note(error.message)
            self._workers_stay_off()
            await server.start()
            return
        self._record_disabled(*disabled)
        self.named += named
        for each in named:
            self.progress.note(each.sentence)
        await asyncio.to_thread(self._allow_workers, server.data_dir / AUTO_CONF)
        await server.start()

    def end(self) -> None:
        """Stop the check of the original server."""
        if self._deciding is not None:
            self._deciding.cancel()

    def _allow_workers(self, auto_conf: Path) -> None:
        """Give max_logical_replication_workers the old server's value again, once the subscriptions are disabled."""
        text = conf_overrides.without(auto_conf.read_text(errors="surrogateescape"), WORKERS_OFF)
        write_durably(auto_conf, text)
        if (own := self._before.get(_WORKERS)) and own != effective(auto_conf.parent).get(_WORKERS):
            write_durably(auto_conf, conf_overrides.appended(text, {_WORKERS: own}))

    def _workers_stay_off(self) -> None:
        """Tell the user that all subscriptions stay off because the copy has no workers, and how to change that."""
        self.disabled.append(OutboundConnection("subscription", "*", enable=_ENABLE))
        self.progress.note(f"logical subscriptions stay disabled by {_WORKERS} = 0. To use them: {_ENABLE}")

    def _record_disabled(self, *found: OutboundConnection) -> None:
        """Record these connections as disabled for the result, and tell the user about each."""
        self.disabled += found
        for each in found:
            self.progress.note(each.sentence)
