"""Collects the `Situation` for `threefold upgrade` from the primary and the stores.

`until_recoverable` waits for an accepted cluster.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Iterable, Mapping
from contextlib import closing
from datetime import datetime
from pathlib import Path
from typing import Final

from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import Damaged, NotFound, ThreefoldError, Unavailable
from threefold.kernel.lsn import Lsn
from threefold.kernel.output.progress import Progress
from threefold.postgres.server.control import system_identifier_of
from threefold.postgres.sql import read_only_session
from threefold.postgres.wal.layout import parse_size
from threefold.postgres.wal.timed_records import TimedKind, TimedRecord, timed_records
from threefold.protect.components import Components, active_site_reader, journal_of, primary_of
from threefold.protect.leader.primary_watch import PrimaryLink
from threefold.protect.primary.active_site import PrimaryAddress
from threefold.protect.primary.commit_wait import problems
from threefold.protect.production.predecessor import UPGRADED_FROM_SQL, predecessor_of
from threefold.protect.production.standing import CHECKPOINT_BYTES
from threefold.protect.reports.leader_beacon import read_leader, sequence
from threefold.protect.sites.agent_beacon import read_agent
from threefold.storage.quorum.recovery_reader import Extent, read_extent, read_wal
from threefold.storage.quorum.upgrade_notice import read_notice
from threefold.storage.stores.store import ObjectStore
from threefold.storage.vault.chunk_store import Vault
from threefold.upkeep.upgrade.steps import KEPT_SETTINGS
from threefold.upkeep.upgrade.upgrade_rules import RunningCluster, Situation, StoredCluster

_APPLICATION: Final = "threefold upgrade"
_TIMEOUT_S: Final = 10.0
_POLL_S: Final = 0.5
_LEADER_TIMEOUT_S: Final = 60.0
_AGENT_SILENCE_S: Final = 60.0
_TAIL_BYTES: Final = 16 * 2**20
_HOOK: Final = "pg_upgradecluster.d/00threefold"
_CLUSTER: Final = f"""
SELECT (SELECT system_identifier FROM pg_control_system()) AS system, {UPGRADED_FROM_SQL} AS upgraded_from,
       current_setting('server_version_num')::int AS version, (pg_control_checkpoint()).next_oid::int8 AS next_oid,
       current_setting('threefold.upgrade_finished', true) AS finished,
       (CASE WHEN pg_is_in_recovery() THEN pg_last_wal_replay_lsn() ELSE pg_current_wal_lsn() END)::text AS position,
       ARRAY(SELECT datname::text FROM pg_database WHERE datallowconn ORDER BY 1) AS databases,
       (SELECT datfrozenxid::text::bigint FROM pg_database WHERE datname = 'template0') AS first_xid,
       EXISTS (SELECT FROM pg_replication_slots WHERE slot_name = %s AND active) AS streams,
       (SELECT json_object_agg(name, setting) FROM pg_settings
         WHERE name IN ('config_file', 'ident_file', 'data_directory')) AS files,
       (SELECT json_object_agg(name, current_setting(name)) FROM unnest(%s::text[]) name) AS settings
"""  # noqa: S608 - only a constant is inserted


async def situation_of(parts: Components, *, detailed: bool = False) -> Situation:
    """Observe the primary, the stores and the processes for the decisions of an upgrade.

    ``detailed`` adds the facts that no rule needs, which take some seconds. Raises NotFound if the stores have no log,
    and Unavailable if too few of them answer.
    """
    settings, stores, keyring, clock = parts.settings, parts.stores, parts.keyring, parts.clock
    active, switches = await asyncio.gather(active_site_reader(parts)(), journal_of(parts).read())
    primary, error = None, ""
    try:
        sync = settings.system.durability == "sync"
        primary = await running_cluster(active.primary or primary_of(settings), clock, sync=sync)
    except ThreefoldError as failure:
        error = failure.message
    processes, notice, stored, alarmed = await asyncio.gather(
        parts.registry.processes(watch=detailed),
        read_notice(stores, keyring),
        stored_cluster(Vault(stores, keyring, clock), primary),
        alarmed_agents((site.name for site in settings.sites()), stores, keyring, clock),
    )
    folder = next((site.data_dir for site in settings.sites() if site.name == active.site), None)
    # Both sites may use the same path. A standby's folder shows that this host is not the active site.
    local = folder is not None and not os.access(folder / "standby.signal", os.F_OK)
    return Situation(
        processes,
        notice,
        stored,
        primary,
        error,
        switching=switches.newest is not None and not switches.newest.concluded,
        alarmed_agents=alarmed,
        folder_system=system_identifier_of(folder) if folder and local else None,
        has_source=settings.source is not None,
        has_hook=os.access(Path(os.environ.get("PGSYSCONFDIR", "/etc/postgresql-common"), _HOOK), os.X_OK),
    )


async def running_cluster(primary: PrimaryAddress, clock: Clock, *, sync: bool) -> RunningCluster:
    """Query the primary for the facts that an upgrade needs, such as its version and its WAL position.

    Raises Unavailable or BadInput.
    """
    async with read_only_session(primary.dsn, application_name=_APPLICATION, timeout_s=_TIMEOUT_S) as session:
        (row,) = await session.rows(_CLUSTER, primary.slot, [*KEPT_SETTINGS, "data_checksums", "wal_segment_size"])
    with closing(PrimaryLink(primary, clock, _APPLICATION)) as link:
        state = (await link.ask(_TIMEOUT_S)).state
    major, minor = divmod(row["version"], 10000)
    settings = row["settings"] | (row["files"] or {})  # a role without pg_monitor sees no paths
    return RunningCluster(
        system_identifier=row["system"] % 2**64,
        major=major,
        version=f"{major}.{minor}",
        position=Lsn.parse(row["position"]),
        segment_size=parse_size(row["settings"]["wal_segment_size"]),
        databases=tuple(row["databases"]),
        in_recovery=state.in_recovery,
        streams=row["streams"],
        settings=settings | {"synchronous_commit": state.synchronous_commit or "on"},  # not our role's value
        problems=problems(state, sync=sync),
        first_xid=row["first_xid"] or 0,
        next_oid=row["next_oid"],
        has_finished_hook=row["finished"] == str(row["system"] % 2**64),
        manager=state.manager,
        predecessor=predecessor_of(row["upgraded_from"], row["system"]),
    )


async def stored_cluster(vault: Vault, primary: RunningCluster | None) -> StoredCluster:
    """Read from the stores which database cluster they protect, with its version and the end of its log.

    Raises NotFound if there is no log, Unavailable or Damaged.
    """
    extent, catalogue = await asyncio.gather(read_extent(vault.stores, vault.keyring, vault.clock), vault.catalogue())
    own = [each for each in catalogue.summaries if each.system_identifier == extent.system_identifier]
    newest = max(own, key=lambda each: (each.part, each.stop), default=None)
    other = primary is not None and primary.system_identifier != extent.system_identifier
    server = (await vault.restorable(newest.id)).server if newest and other else None
    return StoredCluster(
        systems=extent.systems,
        part=extent.part,
        end=extent.end,
        segment_size=extent.segment_size,
        major=newest.major if newest else 0,
        has_snapshot=newest is not None and newest.part == extent.part,
        databases=tuple(each.name for each in server.databases) if server else (),
        majors=tuple(sorted({each.major for each in catalogue.summaries})),
        timeline=extent.timeline,
        checkpoint=await _last_checkpoint(vault, extent) if other else None,
    )


async def _last_checkpoint(vault: Vault, extent: Extent) -> TimedRecord | None:
    """Find the last checkpoint in the log's tail, which is normally that of the shutdown."""
    size = min(extent.segment_size, _TAIL_BYTES)  # a prune may have deleted the segment before the last one
    start = Lsn(max(extent.start, (extent.end - CHECKPOINT_BYTES) // size * size))
    pieces = read_wal(vault.stores, vault.keyring, vault.clock, extent, start=start, end=extent.end)
    try:
        data = b"".join([piece async for _, _, piece in pieces])
    except (Damaged, NotFound):
        return None  # damage to the old log must not keep the new cluster unprotected
    found = timed_records(data, start=start, segment_size=extent.segment_size)
    return max((one for one in found if one.kind is TimedKind.CHECKPOINT), key=lambda one: one.start, default=None)


async def alarmed_agents(
    sites: Iterable[str], stores: Mapping[str, ObjectStore], keyring: Keyring, clock: Clock
) -> list[str]:
    """The sites whose agent runs and has given up the active site."""
    found = await asyncio.gather(*(read_agent(stores, site, keyring) for site in sites))
    alarmed = (each for each in found if each is not None and each.give_up and each.role != "stopped")
    now = clock.now()
    return [each.site for each in alarmed if (now - datetime.fromisoformat(each.at)).total_seconds() < _AGENT_SILENCE_S]


async def until_recoverable(vault: Vault, system: int, part: int, progress: Progress) -> None:
    """Wait until the leader has ``system`` in ``part`` or a later one, with a snapshot.

    Raises Unavailable if no leader reports that system for a minute.
    """
    clock = vault.clock
    progress.step("upgrade-log", "waiting for the protection service to continue the log", unit="objects")
    beat, since = None, clock.monotonic()
    while True:
        leader = await read_leader(vault.stores, vault.keyring)
        if leader is not None and leader.system_identifier == system and leader.part >= part:
            if not leader.snapshot_pending and await _has_snapshot(vault, leader.part):
                return
            if beat is None:
                text = "waiting for the first snapshot; the protection service logs any error"
                progress.step("upgrade-snapshot", text, unit="objects")
            if sequence(leader) != beat and leader.state == "streaming":
                since = clock.monotonic()
            beat = sequence(leader)
        if clock.monotonic() - since > _LEADER_TIMEOUT_S:
            raise Unavailable(
                "the new cluster is accepted, but no protection service protects it",
                hint="start `threefold protect` or see its log, then run this command again",
            )
        await clock.sleep(_POLL_S)


async def _has_snapshot(vault: Vault, part: int) -> bool:
    return any(each.part == part for each in (await vault.catalogue()).summaries)
