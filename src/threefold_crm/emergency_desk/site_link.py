"""Receives the heartbeats and feeds of the desk's site, and notices when they end.

What the desk knows of the site is in a file, and not in the database. So a heartbeat or an unchanged feed costs no
commit and no request to a store. The check `desk` reads that file, and raises the alerts.

The site's silence and its return are written into the open incidents. An exercise gets neither.
"""

from __future__ import annotations

import asyncio
import json
import secrets
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any, Final
from uuid import UUID, uuid5

from threefold.kernel.clock import Clock
from threefold.kernel.disk.atomic_file import replace_file
from threefold.kernel.errors import Refused, Unavailable
from threefold.kernel.output.words import moment
from threefold.kernel.parsing.json_records import load_record
from threefold.kernel.protocols.desk_protocol import DeskState, FeedResult, SendingSite, SiteHeartbeat
from threefold_crm.emergency_desk import clearing, customer_feed
from threefold_crm.emergency_desk.public_status import PublicFacts, PublicStatus, status_of
from threefold_crm.model.crm_errors import Forbidden
from threefold_crm.model.permissions import SYSTEM
from threefold_crm.readiness.incidents import incident_rows
from threefold_crm.readiness.incidents.filed_timeline import file_entries
from threefold_crm.records import merging
from threefold_crm.request_context import Connection, Row, Tx
from threefold_crm.sql.crm_database import Database

# The scenarios whose outage ends when the same database is back, and those whose outage ends with a recovery.
_ENDED_BY_RETURN: Final = frozenset({"site-lost", "database-down", "other"})
_ENDED_BY_RECOVERY: Final = _ENDED_BY_RETURN | {"data-damaged", "attack"}
_RELAPSE: Final = timedelta(hours=1)
_OPEN: Final = """
    SELECT i.*, began_at = created_at AS began_by_default, EXISTS (
        SELECT FROM crm.incident_entries e WHERE incident_id = i.id AND e.at = i.restored_at AND data ? 'recovered'
    ) AS restored_by_desk
    FROM crm.incidents i WHERE state = 'open' AND duplicate_of IS NULL AND NOT exercise"""
_LACKS_SILENCE: Final = "NOT EXISTS (SELECT FROM crm.incident_entries WHERE incident_id = i.id AND at = %s)"

_REASON: Final = "feed"  # in the data log
_POLL_S: Final = 1.0
_HEARTBEATS_PER_SILENCE: Final = 6
_MAX_HEARTBEAT_PAUSE_S: Final = 30.0
_MAX_TEXT: Final = 600
_READABLE_BY_ALL: Final = 0o644


async def is_silence_noted(connection: Connection, noticed_at: datetime) -> bool:
    """Return whether each open incident has the silence that was noticed at this time."""
    return not (await connection.execute(f"{_OPEN} AND {_LACKS_SILENCE}", [noticed_at])).rowcount


async def note_silence(tx: Tx, since: datetime, noticed_at: datetime) -> None:
    """Add the silence to each open incident that lacks it, and correct the times that no person has entered."""
    for incident in await _open_incidents(tx):
        text = f"The company's server has not answered since {moment(since.replace(microsecond=0))}."
        began_at, restored_at = incident["began_at"], incident["restored_at"]
        if incident["began_by_default"] and since < began_at:
            began_at = since
            text += " The outage counts from then."
        if incident["restored_by_desk"] and since - restored_at < _RELAPSE:
            restored_at = None
            text += " Its return did not last, so the outage goes on."
        if await _file(tx, incident, f"silent {since}", {"at": noticed_at, "kind": "detected", "text": text}):
            statement = "UPDATE crm.incidents SET began_at = %s, restored_at = %s WHERE id = %s"
            await tx.connection.execute(statement, [began_at, restored_at, incident["id"]])


async def note_return(tx: Tx, since: datetime, host: str, *, is_recovered: bool, was_silent: bool) -> None:
    """Add to each open incident that the database runs again, after its last heartbeat at ``since``."""
    for incident in await _open_incidents(tx):
        text = f"The server {host} answers again, and its database runs."
        if is_recovered:
            text = f"The database was recovered or has failed over. It runs on the server {host}."
        entry: Row = {"at": tx.now, "kind": "note"}
        # Without a silence, it may be a cluster's switch to a replica that has the same damage.
        ending = _ENDED_BY_RECOVERY if is_recovered and was_silent else _ENDED_BY_RETURN
        if incident["scenario"] in ending and incident["restored_at"] is None:
            entry["data"] = {"recovered": host}
            text += " This ends the outage. If the application starts later, correct “Service restored”."
        await _file(tx, incident, f"back {since}", entry | {"text": text})


async def _open_incidents(tx: Tx) -> list[Row]:
    await incident_rows.lock(tx)
    return await (await tx.connection.execute(_OPEN)).fetchall()


async def _file(tx: Tx, incident: Row, event: str, entry: Row) -> bool:
    """Add an entry once for each incident and event, and return whether it is new."""
    return bool(await file_entries(tx, [entry | {"id": uuid5(incident["id"], event), "incident": incident["id"]}]))


@dataclass(frozen=True, slots=True)
class LinkDeps:
    """What a `SiteLink` works with. ``key`` reads the site's key, so that a new one needs no restart."""

    database: Database
    clock: Clock
    file: Path
    key: Callable[[], str]
    silence_s: float
    erase: Callable[[Tx, UUID, str], Awaitable[Row]]
    accepts_changes: Callable[[], bool]


class SiteLink:
    """The desk's end of the connection to one site."""

    def __init__(self, deps: LinkDeps) -> None:
        self.deps = deps
        self.state = DeskState()
        with suppress(OSError, ValueError):  # the next heartbeat replaces it
            self.state = load_record(DeskState, deps.file.read_bytes())
        self.public = PublicFacts(deps.database, deps.clock)
        self._quiet_since = deps.clock.monotonic()  # the desk's own downtime is no silence of the site
        self._changing = asyncio.Lock()
        self._feeding = asyncio.Lock()

    @property
    def heard_at(self) -> datetime:
        """Return the time of the last heartbeat."""
        return datetime.fromtimestamp(self.state.heard_at, UTC)

    def public_status(self) -> PublicStatus:
        """Return what customers are told, as of the last refresh of ``public``."""
        silent_since = self.heard_at if self.state.is_silent else None
        return status_of(self.public.incidents, silent_since, self.deps.clock.now())

    def check_key(self, authorization: str) -> None:
        """Check the Authorization header of a request. Raises Forbidden."""
        key = self.deps.key()
        if not key or not secrets.compare_digest(authorization.encode(), f"Bearer {key}".encode()):
            raise Forbidden("the key is wrong", hint="give `threefold desk connect` the desk's secrets/desk.key")

    async def hear(self, sender: SendingSite, heartbeat: SiteHeartbeat) -> DeskState:
        """Take a heartbeat. Raises Refused for another site, and Unavailable if a return cannot be recorded."""
        self._admit(sender)
        self._quiet_since = self.deps.clock.monotonic()
        async with self._changing:
            before = self.state
            is_recovered = before.history not in {"", heartbeat.history}
            if before.system == sender.system and (before.is_silent or is_recovered):
                async with self.deps.database.write(SYSTEM) as tx:
                    await note_return(
                        tx, self.heard_at, heartbeat.host[:200], is_recovered=is_recovered, was_silent=before.is_silent
                    )
            await self._save(
                system=sender.system,
                epoch=sender.epoch,
                history=heartbeat.history,
                heard_at=self.deps.clock.now().timestamp(),
                is_silent=False,
                heartbeat_every_s=min(self.deps.silence_s / _HEARTBEATS_PER_SILENCE, _MAX_HEARTBEAT_PAUSE_S),
                feed_every_s=heartbeat.feed_every_s,
                failure=heartbeat.failure[:_MAX_TEXT] or before.failure,
            )
        return self.state

    async def take_feed(
        self, sender: SendingSite, digest: str, body: bytes, *, is_agreed: bool, failure: str = ""
    ) -> FeedResult | None:
        """Apply a feed. Returns None if ``body`` is empty, and the desk needs the rows. Raises ThreefoldError.

        ``failure`` says what the feed lacks.
        """
        async with self._feeding:
            self._admit(sender)
            self.require_changes()
            async with self.deps.database.read() as connection:
                is_applied = await customer_feed.is_applied(connection, digest)
                is_due = await clearing.is_due(connection)
            if not is_applied and not body:
                return None
            result = FeedResult() if is_applied else await self._apply(body, digest, is_agreed=is_agreed)
            if result.question:
                return result
            if is_due or not is_applied:  # the digest is saved last, so that the next feed completes an interrupted one
                async with self.deps.database.write(SYSTEM, _REASON) as tx:
                    await clearing.clear_gone(tx)
                    await customer_feed.mark_applied(tx, digest)
            left_out = self.state.left_out if is_applied else result.left_out
            async with self._changing:
                await self._save(
                    fed_at=self.deps.clock.now().timestamp(), failure=failure[:_MAX_TEXT], left_out=left_out
                )
            return result

    def require_changes(self) -> None:
        """Raise Unavailable in read-only mode."""
        if not self.deps.accepts_changes():
            raise Unavailable("it is in read-only mode", hint="end that mode at the desk, under More")

    async def watch(self) -> None:
        """Look for the site's silence, until cancelled."""
        await self.public.refresh()  # for a first visitor who comes while the database is away
        while True:
            await self.deps.clock.sleep(_POLL_S)
            await self.look()

    async def look(self) -> None:
        """Mark the site as silent if its heartbeats have ended, and tell the open incidents."""
        async with self._changing:
            is_overdue = self.deps.clock.monotonic() - self._quiet_since > self.deps.silence_s
            if self.state.system and is_overdue and not self.state.is_silent:
                await self._save(is_silent=True, noticed_at=self.deps.clock.now().timestamp())
            with suppress(Unavailable):  # the next look repeats it
                if self.state.is_silent and not await self._is_noted():
                    async with self.deps.database.write(SYSTEM) as tx:
                        await self.note_silence(tx)

    async def note_silence(self, tx: Tx) -> None:
        """Add a present silence to the open incidents that lack it."""
        if self.state.is_silent:
            await note_silence(tx, self.heard_at, datetime.fromtimestamp(self.state.noticed_at, UTC))

    async def _is_noted(self) -> bool:
        """Ask before writing, because even an empty transaction is a request to the stores."""
        async with self.deps.database.read() as connection:
            return await is_silence_noted(connection, datetime.fromtimestamp(self.state.noticed_at, UTC))

    def _admit(self, sender: SendingSite) -> None:
        """Refuse another system, and a leader that a newer one has replaced."""
        state = self.state
        if sender.replaces or not state.system:
            return
        if sender.system != state.system or sender.epoch < state.epoch:
            hint = "if this site is production, run `threefold desk connect` again"
            raise Refused(f"the desk serves another site ({state.system})", hint=hint)

    async def _apply(self, body: bytes, digest: str, *, is_agreed: bool) -> FeedResult:
        """Apply a new feed, and then each of its erasures in a transaction of its own."""
        database = self.deps.database
        async with database.write(SYSTEM, _REASON) as tx:
            result, erased = await customer_feed.apply(tx, body, digest, is_agreed=is_agreed)
        for contact in erased:
            async with database.write(SYSTEM) as tx:
                await self.deps.erase(tx, await merging.successor(tx.connection, contact), "erased in the application")
        return result

    async def _save(self, **changes: Any) -> None:
        state = replace(self.state, **changes)
        self.deps.file.parent.mkdir(parents=True, exist_ok=True)
        await asyncio.to_thread(replace_file, self.deps.file, json.dumps(asdict(state)), mode=_READABLE_BY_ALL)
        self.state = state
