"""`threefold snapshot`: writes a base backup of the database to the stores."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from dataclasses import asdict, dataclass
from functools import partial
from typing import TYPE_CHECKING

from psycopg.conninfo import conninfo_to_dict
from rich.markup import escape
from rich.table import Table

from threefold.cli.shared.progress_bar import BarProgress
from threefold.cli.shared.terminal_format import facts_table, moment
from threefold.cli.snapshot.options import SnapshotOptions, SnapshotSource
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import BadInput, Damaged, Refused, ThreefoldError, Unavailable
from threefold.kernel.machine.malloc import return_large_blocks
from threefold.kernel.output.progress import Progress
from threefold.kernel.output.words import duration, size
from threefold.postgres.conninfo import checked_conninfo
from threefold.postgres.hosts import primary_dsn
from threefold.postgres.replication.connection import ReplicationLink
from threefold.postgres.wal.layout import parse_size
from threefold.protect.components import Components, active_site_reader, check_membership, conninfo_of
from threefold.protect.leader.log_comparison import same_wal
from threefold.protect.leader.production_choice import naming_successor, require_production
from threefold.protect.primary.active_site import RESERVE_SESSION
from threefold.protect.production.primary_judgement import read_postmaster
from threefold.protect.reports.leader_beacon import LeaderStatus, find_leader
from threefold.protect.reports.store_memory import recall
from threefold.protect.snapshot.needed_log import snapshot_log
from threefold.protect.snapshot.parent import Incremental
from threefold.protect.snapshot.server_configuration import record_server
from threefold.protect.snapshot.server_link import ServerLink, StandbyUnavailable, ViaStandby, standby_errors
from threefold.protect.snapshot.settled import until_settled
from threefold.protect.snapshot.snapshot_packer import SnapshotPace
from threefold.protect.snapshot.take_snapshot import SnapshotInfo, take_snapshot
from threefold.settings.sections.snapshot_sections import snapshot_rate
from threefold.storage.stores.reserve import keep_reserves
from threefold.storage.vault.chunk_store import Vault

if TYPE_CHECKING:
    from threefold.upkeep.prune.renew import RenewalResult

_BEACON_PAUSES_S = (0.0, 1.0, 3.0)  # before each attempt to read it
_CONNECT_TIMEOUT_S = 10.0
_MAX_LAG_BYTES = 64 * 2**20  # with at most this lag, a standby soon reaches the snapshot's end


async def snapshot(given: SnapshotOptions) -> None:
    if given.pin is None and given.existing is None and given.unpin is None:
        await _take(given)
        return
    from threefold.cli.snapshot import pins  # noqa: PLC0415 - slow, and only needed for pins

    if given.pin is None or given.existing is not None or given.unpin is not None:
        await pins.change_pin(given)
        return
    async with given.open("snapshot") as parts:
        await pins.pinning_of(parts).check(given.pin)  # a wrong name must not cost a snapshot
    await _take(given, partial(pins.pin_taken, given.pin))


async def _take(given: SnapshotOptions, pin: Callable[[Components, str], Awaitable[str]] | None = None) -> None:
    """Take a snapshot, and print the result. ``pin`` pins it by its id, and returns a text for the user."""
    return_large_blocks()
    output, limits = given.output, given.settings.snapshot
    rate = limits.rate if given.rate is None else snapshot_rate(given.rate)
    read_rate = limits.read_rate if given.read_rate is None else snapshot_rate(given.read_rate)
    async with naming_successor(given.settings, "take a snapshot"), given.open("snapshot") as parts:
        leader = await _leader(parts)
        active_site = await active_site_reader(parts)()
        if active_site.primary is None:
            raise BadInput(
                f"no connection settings for {active_site.site}, the active site",
                hint="run this with that site's settings",
            )
        # All connections to the primary go to one server.
        dsn = await primary_dsn(active_site.primary.dsn, system_id=leader.system_identifier, timeline=leader.timeline)
        pace = SnapshotPace(parts.clock, rate, read_rate)
        async with await _connect(dsn) as primary, pace.commits_first(enabled=limits.commits_first):
            await require_production(parts, "take a snapshot")
            try:
                with output.progress() as progress:
                    vault = Vault(parts.stores, parts.keyring, parts.clock, note=progress.note)
                    job = _Job(given, parts, vault, leader, primary, dsn, progress, pace)
                    from_standby = await job.from_standby(active_site.site)
                    taken = from_standby or await job.take(primary, dsn)
                    await check_membership(parts)
                    locked = await _lock(parts, vault, taken.summary.id) if parts.settings.locks.period else None
            except ThreefoldError as error:
                if isinstance(error, Damaged) or isinstance(error.__cause__, Damaged):
                    await _look_for_lost_data(parts, output.warn)
                raise
        pinned = [await pin(parts, taken.summary.id)] if pin else []
        await keep_reserves(parts.stores)
        await _look_for_lost_data(parts, output.warn)
    for name, why in locked.why.items() if locked else ():
        output.warn(f"the snapshot is not locked on {name}: {why}")
    until = {"locked_until": locked.until, "locked_on": sorted(locked.locked)} if locked else {}
    source = SnapshotSource.STANDBY if from_standby else SnapshotSource.PRIMARY
    output.result({**facts(taken), "from": source, "pin": given.pin, **until}, table(taken), *pinned)


async def _leader(parts: Components) -> LeaderStatus:
    """Return the leader's beacon. The first one appears a moment after `protect` has begun to stream."""
    for pause_s in _BEACON_PAUSES_S:
        await parts.clock.sleep(pause_s)
        leader, certain = await find_leader(parts.stores, parts.keyring)
        if leader is not None:
            return leader
    if certain:
        raise Unavailable(
            "no protection service has reported to these stores",
            hint="start `threefold protect`; see also `threefold status`",
        )
    raise Unavailable("cannot read the protection service's beacon from the stores", hint="run `threefold check`")


async def _look_for_lost_data(parts: Components, warn: Callable[[str], None]) -> None:
    """Record what the stores have lost. A snapshot ends a loss of the database, and runs more often than a scrub."""
    from threefold.upkeep.lost_data.loss_review import review  # noqa: PLC0415 - slow, and only needed at the end

    await review(Vault(parts.stores, parts.keyring, parts.clock), warn, sets=parts.settings.files)


async def _lock(parts: Components, vault: Vault, snapshot: str) -> RenewalResult | None:
    from threefold.upkeep.prune.prune_wiring import renewal_of  # noqa: PLC0415 - slow, and only needed with locks

    renewal = renewal_of(parts)
    return await renewal.snapshot(vault, snapshot) if renewal else None


@dataclass(frozen=True, slots=True)
class _Job:
    given: SnapshotOptions
    parts: Components
    vault: Vault
    leader: LeaderStatus
    primary: ReplicationLink
    primary_dsn: str
    progress: Progress
    pace: SnapshotPace

    async def from_standby(self, active: str) -> SnapshotInfo | None:
        """Take the snapshot from the standby at the other site. Returns None if the primary has to be read."""
        settings, source = self.given.settings, self.given.source
        needed = source is SnapshotSource.STANDBY
        if not needed and (source is SnapshotSource.PRIMARY or settings.recovery.standby != "warm"):
            return None
        site = next(site for site in settings.sites() if site.name != active)
        dsn = conninfo_of(settings, site.dsn)
        try:
            async with AsyncExitStack() as links:
                link = await _connect_to_standby(site.name, dsn, self.primary_dsn, self.leader, links, needed=needed)
                return await self.take(ViaStandby(link, self.primary), dsn) if link else None
        except StandbyUnavailable as error:
            if needed:
                raise
            if isinstance(self.progress, BarProgress):
                self.progress.close(failed=True)
            self.progress.note(error.message)
            return None

    async def take(self, link: ServerLink, dsn: str) -> SnapshotInfo:
        parts, leader = self.parts, self.leader
        self.progress.note(f"reading the database from the {'primary' if link is self.primary else 'standby'}")
        identity = await link.identify()
        postmaster = partial(read_postmaster, self.primary_dsn)
        return await take_snapshot(
            link,
            self.vault,
            settled=partial(
                until_settled,
                parts.stores,
                parts.keyring,
                parts.clock,
                identity,
                before=leader,
                postmaster=postmaster,
                note=self.progress.note,
            ),
            needed_log=partial(snapshot_log, parts.stores, parts.keyring, parts.clock),
            clock=parts.clock,
            progress=self.progress,
            server=partial(record_server, self.primary_dsn),
            incremental=None if self.given.full else Incremental(dsn, leader.part, parts.registry.gate),
            dsn=dsn,
            allow_damaged_pages=self.given.allow_damaged_pages,
            pace=self.pace,
            download_rate=recall(parts.settings).download_rate,
            max_memory=parts.settings.snapshot.max_memory,
        )


async def _connect_to_standby(
    site: str, dsn: str, primary: str, leader: LeaderStatus, links: AsyncExitStack, *, needed: bool
) -> ReplicationLink | None:
    """A link to the other site's PostgreSQL. None if it is not a standby of this log, or lags too far.

    With ``needed``, any lag is accepted, and an error is raised in place of None.

    When a new part of the log has begun, a standby may still have the WAL of an earlier part. So its WAL is compared
    with the primary's.
    """
    try:
        with standby_errors():
            link = await links.enter_async_context(await _connect(dsn))
            identity, hot = await link.identify(), await link.show("in_hot_standby")
            segment_bytes = parse_size(await link.show("wal_segment_size"))
        same_as_primary = leader.part == 0 or await same_wal(
            dsn, primary, SystemClock(), end=identity.flushed, timeline=identity.timeline, segment_bytes=segment_bytes
        )
    except ThreefoldError:
        if needed:
            raise
        return None
    is_standby = (
        (identity.system_id, identity.timeline) == (leader.system_identifier, leader.timeline)
        and hot == "on"
        and same_as_primary
    )
    if not is_standby and needed:
        raise Refused(f"the PostgreSQL at {site} is not a standby of this log", hint="use --from primary")
    return link if is_standby and (needed or leader.settled - identity.flushed <= _MAX_LAG_BYTES) else None


async def _connect(dsn: str) -> ReplicationLink:
    # The server names damaged pages in warnings, which its own setting may hide.
    options = f"{conninfo_to_dict(checked_conninfo(dsn)).get('options') or ''} -c client_min_messages=warning"
    return await ReplicationLink.connect(
        checked_conninfo(dsn, options=options),
        application_name="threefold snapshot",
        connect_timeout_s=_CONNECT_TIMEOUT_S,
        displaces=RESERVE_SESSION,
    )


def facts(taken: SnapshotInfo) -> dict[str, object]:
    summary = taken.summary
    return {
        "id": summary.id,
        "start": summary.start,
        "stop": summary.stop,
        "taken": summary.stopped,
        "bytes": summary.size,
        "bytes_read": taken.read,
        "changes_since": taken.parent,
        "full_reason": taken.full_reason,
        "bytes_sent": taken.sent,
        "chunks": taken.chunks,
        "chunks_reused": taken.chunks_reused,
        "seconds": taken.seconds,
        "seconds_slowed": taken.slowed_s,
        "missing": {store: len(keys) for store, keys in taken.missing.items()},
        "damaged_pages": list(map(asdict, summary.damaged_pages)),
    }


def table(taken: SnapshotInfo) -> Table:
    summary = taken.summary
    rows = facts_table(f"Snapshot {summary.id}")
    rows.add_row("taken", f"{moment(summary.stopped)}, in {duration(taken.seconds)}")
    rows.add_row("database", f"{size(summary.size)} in {summary.files} files")
    changes = f"{size(taken.read)}: the changes since {taken.parent}"
    rows.add_row("read", changes if taken.parent else escape(f"everything, because {taken.full_reason}"))
    rows.add_row(
        "sent", f"{size(taken.sent)} to each store; {taken.chunks_reused} of {taken.chunks} chunks were already stored"
    )
    if taken.slowed_s >= 1:
        rows.add_row("slowed", f"for {duration(taken.slowed_s)}, to leave room for saves on the uplink")
    rows.add_row("recoverable from", f"{summary.stop} on timeline {summary.timeline}")
    for file in summary.damaged_pages:
        rows.add_row("[red]damaged pages[/]", escape(str(file)))
    for store, keys in taken.missing.items():
        rows.add_row(f"[yellow]{store}[/]", f"lacks {len(keys)} objects; they are copied from the other stores later")
    return rows
