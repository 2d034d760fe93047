"""What a recovery asks first: which moments can be recovered, and whether the protected server still runs."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from datetime import datetime
from typing import Final

from psycopg.conninfo import conninfo_to_dict, make_conninfo

from threefold.kernel.errors import ThreefoldError, Unavailable
from threefold.kernel.lsn import Lsn
from threefold.postgres.dns import with_addresses
from threefold.protect.components import Components, active_site_reader
from threefold.protect.leader.idle_leader import awake_leader
from threefold.protect.primary.commit_wait import CommitReport, Effect, effect_of
from threefold.protect.reports.leader_beacon import LeaderStatus, read_leader, sequence
from threefold.protect.reports.lost_data import read_integrity
from threefold.protect.sites.monitor_report import ProbeResult
from threefold.protect.sites.postgres_probe import PostgresProbe
from threefold.recover.before.recovery_points import (
    RecoveryPoints,
    last_lost_segment,
    read_recovery_points,
    singles_without_log,
)
from threefold.recover.plan.recovery_log import opened_log
from threefold.recover.plan.replay_plan import choose, segment_begin
from threefold.recover.plan.targets import Latest
from threefold.recover.point.point_doubts import limit_doubt
from threefold.recover.point.protected_server import LeaderReport, ProtectedServer
from threefold.recover.point.target_in_log import last_moment
from threefold.storage.quorum.recovery_reader import read_extent

_TIMEOUT_S: Final = 3.0


async def recovery_points_of(parts: Components, note: Callable[[str], None] = lambda _: None) -> RecoveryPoints:
    """The recovery points, with the last moment. Raises Damaged, Unavailable."""
    now, report = parts.clock.now(), await protected_server(parts, by_stores=False).last_report()
    points = await read_recovery_points(parts.stores, parts.keyring, parts.clock, note)
    points = await _with_last_moment(parts, points, report, now, note)
    with suppress(Unavailable):
        points = replace(points, integrity=await read_integrity(parts.stores, parts.keyring))
    if (extent := points.extent) is None or extent.declared is None:
        return points
    declared = await extent.declared.sentences(extent.system_identifier, extent.timeline)
    return replace(
        points, doubt=await limit_doubt(extent, points.until, report, now), declared=tuple(declared.values())
    )


async def points_of_all_parts(parts: Components) -> list[RecoveryPoints]:
    """The recovery points of each earlier part that has a snapshot, then of the newest. Raises Damaged, Unavailable."""
    newest = await recovery_points_of(parts)

    async def of_part(number: int) -> RecoveryPoints:
        extent = await read_extent(parts.stores, parts.keyring, parts.clock, hurried=True, part=number)
        points = RecoveryPoints(extent, newest.catalogue, integrity=newest.integrity)
        return await _with_last_moment(parts, points, None, parts.clock.now())

    earlier = {each.number for each in newest.extent.earlier} if newest.extent else set()
    numbers = sorted(earlier & {each.part for each in newest.catalogue.summaries})
    return [*await asyncio.gather(*map(of_part, numbers)), newest]


async def _with_last_moment(
    parts: Components,
    points: RecoveryPoints,
    report: LeaderReport | None,
    now: datetime,
    note: Callable[[str], None] = lambda _: None,
) -> RecoveryPoints:
    extent = points.extent
    if extent is None:
        return points
    try:
        points = replace(points, lost_singles=await singles_without_log(parts.stores, extent, points.singles))
        for oldest in points.usable[:1]:
            lost = await last_lost_segment(parts.stores, extent, segment_begin(oldest))
            if lost is not None:
                points.catalogue.records.require_complete()  # otherwise the gap may be deliberate
            points = replace(points, lost=lost)
    except Unavailable as error:
        note(error.message)
        return points
    if not (usable := points.usable):
        return points
    log = opened_log(parts.stores, parts.keyring, parts.clock, note, extent)
    return replace(points, until=await last_moment(choose(usable, extent, Latest()), log, usable, report, now))


def protected_server(parts: Components, *, by_stores: bool = True, follows_source: bool = False) -> ProtectedServer:
    """Checks the server by the leader's beacon, and by a connection to it. ``by_stores``: as in `awake_leader`.

    ``follows_source``: the server is a managed database's copy. The loaded settings do not always show that, because
    `init --from-stores` switches [source] off.
    """
    asked: LeaderStatus | None = None  # a leader that does not wake up is waited for once
    awaited: LeaderStatus | None = None

    async def last_report() -> LeaderReport | None:
        nonlocal asked, awaited
        try:
            leader = await read_leader(parts.stores, parts.keyring)
            if leader is not None and leader.idle_s and leader != asked:
                asked = await awake_leader(parts, by_stores=by_stores)
                if asked is not None and asked.idle_s and sequence(asked) > sequence(leader):
                    awaited = asked
                leader = asked
        except ThreefoldError:
            return None  # the recovery reads the log with the same key, and reports the error
        if leader is None:
            return None
        commits = leader.commits or CommitReport()
        return LeaderReport(
            (leader.epoch, leader.beat),
            datetime.fromisoformat(leader.at),
            streaming=leader.state == "streaming",
            stopped=leader.state == "stopped",
            reason=leader.reason,
            confirmed=leader.received if _confirms_early(leader) else leader.settled,
            wal_end=_wal_end(leader.commits),
            awaited=leader == awaited,
            waits_for_line=leader.waits_for_line,
            confirms_early=_confirms_early(leader),
            commits_wait=_commits_wait(leader),
            may_spool=parts.settings.failover.without_quorum == "spool",
            follows_source=follows_source,
            files_confirmed=commits.files_confirmed,
        )

    async def answering() -> str:
        answers = await asyncio.gather(*(_answering_address(dsn) for dsn in await _addresses(parts)))
        return next((address for address in answers if address), "")

    return ProtectedServer(last_report, answering)


def _confirms_early(leader: LeaderStatus) -> bool:
    """Tell whether the primary confirms commits before the stores have them."""
    problems = leader.commits.problems if leader.commits else ()
    return leader.durability == "async" or any(effect_of(each) is Effect.UNCONFIRMED for each in problems)


def _commits_wait(leader: LeaderStatus) -> bool:
    """Tell whether the primary's last answer was that no commit returns without the stores."""
    commits = leader.commits
    if commits is None or commits.answered_s is None or leader.durability == "async":
        return False
    return all(effect_of(each) is Effect.BLOCKED for each in commits.problems)


def _wal_end(commits: CommitReport | None) -> tuple[datetime, Lsn] | None:
    if commits is None or not commits.wal_end_at:
        return None
    return datetime.fromisoformat(commits.wal_end_at), Lsn(commits.wal_end)


async def _addresses(parts: Components) -> list[str]:
    """One DSN for each address of the active site.

    If the stores do not answer in time, these are the addresses of the configured server.
    """
    dsns = {parts.settings.system.dsn}
    try:
        async with asyncio.timeout(_TIMEOUT_S):
            primary = (await active_site_reader(parts)()).primary
            dsns = {primary.dsn} if primary else dsns
    except (TimeoutError, ThreefoldError):
        pass
    expanded = await asyncio.gather(*(_of_host(each) for dsn in dsns for each in _each_host(dsn)))
    return [each for addresses in expanded for each in addresses]


async def _of_host(dsn: str) -> list[str]:
    """One DSN for each address of the host; empty if the name does not resolve in time.

    The name is resolved here because a DNS server that does not answer would otherwise delay the exit of the process.
    """
    try:
        async with asyncio.timeout(_TIMEOUT_S):
            return _each_host(await with_addresses(dsn))
    except (TimeoutError, ThreefoldError):
        return []


def _each_host(dsn: str) -> list[str]:
    parameters = conninfo_to_dict(dsn)
    hosts = str(parameters.get("hostaddr") or parameters.get("host") or "127.0.0.1").split(",")
    ports = str(parameters.get("port") or "5432").split(",")
    ports = ports if len(ports) == len(hosts) else ports[:1] * len(hosts)
    return [make_conninfo(host=host, port=port) for host, port in zip(hosts, ports, strict=True)]


async def _answering_address(dsn: str) -> str:
    """The address, if a server answers there; otherwise empty.

    A server that accepts the connection but sends no reply counts too, because it may only be busy.
    """
    accepted = asyncio.Event()
    answers = False
    try:
        async with asyncio.timeout(_TIMEOUT_S):
            answers = (await PostgresProbe(dsn).send(accepted.set)).process is ProbeResult.OK
    except TimeoutError:
        answers = accepted.is_set()
    parameters = conninfo_to_dict(dsn)
    return f"{parameters['host']}:{parameters['port']}" if answers else ""
