"""Decides whether a step of an upgrade of PostgreSQL may be taken, and returns the notice that records it. Pure.

A `Situation` is what `threefold upgrade` knows about the log, the primary and the processes.

pg_upgrade leaves no record of the cluster that it started from. It does keep the databases, and it continues the old
cluster's WAL positions and transaction ids. A newer version with these properties is taken for the upgraded cluster.
Debian's pg_upgradecluster can leave such a record (protect/production/predecessor.py), which then decides instead.

pg_upgrade takes over the counter of OIDs only after it has moved all tables (pg_upgrade.c), so that shows its end.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum
from typing import Final

from threefold.kernel.errors import BadInput, Refused, Unavailable
from threefold.kernel.features import Feature
from threefold.kernel.lsn import Lsn
from threefold.kernel.output.finding import Finding
from threefold.kernel.output.remedy import Remedy
from threefold.postgres.wal.timed_records import TimedRecord
from threefold.protect.primary.cluster_manager import Manager
from threefold.protect.primary.commit_wait import Effect, effect_of, guard_stands_in
from threefold.protect.production.standing import DescribedServer
from threefold.protect.registry.known_processes import KnownProcess, why_held_back
from threefold.storage.quorum.upgrade_notice import Successor, UpgradeNotice

_PREFETCHED_OIDS: Final = 8192  # which the checkpoint of a running server may count in advance (varsup.c)


class Stage(StrEnum):
    """How far an upgrade of PostgreSQL has come. The values are part of the JSON output."""

    IDLE = "idle"
    BEGUN = "begun"
    NOT_ACCEPTED = "not-accepted"  # the primary is another database system
    ACCEPTED = "accepted"  # its part of the log has not begun, or has no snapshot
    READY = "ready"  # only `threefold upgrade finish` is left


@dataclass(frozen=True, slots=True)
class RunningCluster:
    """The server at the primary's address. ``streams``: a DRaaS server uses our replication slot."""

    system_identifier: int
    major: int
    version: str
    position: Lsn
    segment_size: int
    databases: tuple[str, ...]
    in_recovery: bool = False
    streams: bool = False
    settings: Mapping[str, str] = field(default_factory=dict)
    problems: Sequence[Finding] = ()
    first_xid: int = 0  # template0's datfrozenxid, which pg_upgrade sets to the old cluster's next transaction id
    manager: Manager | None = None
    predecessor: DescribedServer | None = None
    next_oid: int = 0  # at its last checkpoint
    has_finished_hook: bool = False  # pg_upgradecluster has told the hook that all data is copied

    @property
    def lasting_exceptions(self) -> list[Finding]:
        """Return why commits return without the stores. A guard is left out, because it leaves by itself."""
        if guard_stands_in(self.problems):
            return []
        return [each for each in self.problems if effect_of(each) is Effect.UNCONFIRMED]


@dataclass(frozen=True, slots=True)
class StoredCluster:
    """The newest part of the log. ``systems``: see `Extent`. ``major``: 0 if its system has no snapshot."""

    systems: Sequence[int]
    part: int
    end: Lsn
    segment_size: int
    major: int
    has_snapshot: bool
    databases: tuple[str, ...] = ()  # in the newest snapshot; read only if the primary is another system
    majors: tuple[int, ...] = ()  # of all snapshots
    timeline: int = 1
    checkpoint: TimedRecord | None = None  # the last one near the log's end. Read only if the primary is another system

    @property
    def system_identifier(self) -> int:
        return self.systems[-1]


@dataclass(frozen=True, slots=True)
class Situation:
    """The observed facts from which the stage and the next steps of an upgrade are decided.

    ``primary`` is None if it cannot be queried, and ``primary_error`` says why.
    """

    processes: Sequence[KnownProcess]
    notice: UpgradeNotice
    stored: StoredCluster
    primary: RunningCluster | None
    primary_error: str = ""
    switching: bool = False  # the newest switch is not concluded
    alarmed_agents: Sequence[str] = ()  # the sites whose agent takes the primary for failed
    folder_system: int | None = None  # the system in the active site's data_dir, if that is on this host
    has_source: bool = False  # the primary keeps the copy of a managed database, which a new cluster cannot continue
    has_hook: bool = False  # pg_upgradecluster on this host runs the hook of Threefold's package
    copy_ended: bool = False  # that copy was upgraded or recovered, and is neither promoted nor being made again

    @property
    def predecessor(self) -> DescribedServer | None:
        """Return the protected server as it was when pg_upgradecluster made the primary from it, if it has."""
        before = self.primary.predecessor if self.primary else None
        return before if before and before.system == self.stored.system_identifier else None

    @property
    def stage(self) -> Stage:
        primary, stored, notice = self.primary, self.stored, self.notice
        awaited = notice.successor.system_identifier if notice.successor and notice.ends(stored.part) else None
        if primary is not None and primary.system_identifier != stored.system_identifier:
            return Stage.ACCEPTED if primary.system_identifier == awaited else Stage.NOT_ACCEPTED
        if not notice.in_progress:
            return Stage.IDLE
        if not stored.has_snapshot or (primary is None and awaited):
            return Stage.ACCEPTED
        return Stage.READY if notice.to_major == stored.major else Stage.BEGUN


def check_target(seen: Situation, to_major: int) -> None:
    """Check the major version that --to names.

    Raises BadInput unless ``to_major`` is 0, newer than the protected version, or that of the upgrade in progress.
    """
    if 0 < to_major <= seen.stored.major and not (seen.notice.in_progress and to_major == seen.notice.to_major):
        raise BadInput(
            f"invalid --to {to_major}: the protected database has version {seen.stored.major}",
            hint="name a newer major version; a minor upgrade needs no --to",
        )


def begin(seen: Situation, to_major: int, now: str) -> UpgradeNotice:
    """Check that an upgrade may begin, and return the notice that announces it.

    ``to_major`` is 0 for a minor upgrade. Raises BadInput or Refused.
    """
    check_target(seen, to_major)
    # A minor upgrade writes only the notice, and only agents act on that.
    _require_feature(each for each in seen.processes if to_major or each.role == "standby")
    _require_no_switch(seen)
    notice = seen.notice
    if notice.in_progress:
        return replace(notice, to_major=to_major or notice.to_major)
    if not seen.stored.has_snapshot:
        raise Refused("a failed upgrade could not be undone: the database has no snapshot", hint="threefold snapshot")
    databases = seen.primary.databases if seen.primary and seen.stage is Stage.IDLE else ()
    return replace(notice, since=now, to_major=to_major, databases=databases)


def accept(seen: Situation, now: str, *, back: bool = False, force: bool = False) -> UpgradeNotice:
    """Make the primary the successor of the protected database. Raises Refused, Unavailable."""
    primary, stored, notice = writable_primary(seen), seen.stored, seen.notice
    if primary.system_identifier == stored.system_identifier:
        if seen.stage in {Stage.ACCEPTED, Stage.READY}:
            return notice  # a repeated command
        raise Refused(
            f"nothing to accept: the primary is the protected database, PostgreSQL {primary.version}",
            hint="start the upgraded cluster at this address; to stay with this one: threefold upgrade finish",
        )
    _require_feature(seen.processes)
    _require_no_switch(seen)
    if primary.segment_size != stored.segment_size:
        raise Refused(
            f"wal_segment_size is {primary.segment_size >> 20} MB, the log's {stored.segment_size >> 20} MB",
            hint="create the cluster with the log's size (initdb --wal-segsize), or use a new [system] name",
        )
    reason = _going_back(seen, primary) if back else _going_on(seen, primary, force=force)
    successor = Successor(stored.part, primary.system_identifier, reason)
    return replace(notice, since=notice.since or now, to_major=primary.major, successor=successor)


def finish(seen: Situation, *, force: bool = False) -> UpgradeNotice:
    """End the upgrade. A successor whose part has not begun is withdrawn.

    Raises Refused, and Unavailable for a state that may pass within seconds.
    """
    if not force:
        _require_protection(seen)
    successor = None if seen.notice.ends(seen.stored.part) else seen.notice.successor
    return replace(seen.notice, since="", to_major=0, databases=(), successor=successor)


def _going_back(seen: Situation, primary: RunningCluster) -> str:
    if primary.system_identifier not in seen.stored.systems:
        raise Refused(
            f"cannot go back to database system {primary.system_identifier}: this log has never protected it",
            hint="start the old cluster at the primary's address, or recover it: threefold list",
        )
    return f"the database went back to PostgreSQL {primary.major}"


def _going_on(seen: Situation, primary: RunningCluster, *, force: bool) -> str:
    if primary.system_identifier in seen.stored.systems:
        raise Refused(
            f"the primary is an earlier cluster, PostgreSQL {primary.version}: it lacks the newer changes",
            hint="start the newest cluster; to continue without those changes: threefold upgrade accept --back",
        )
    doubt = _doubt(seen, primary)
    if not (doubt or force or _is_complete(seen, primary)):
        raise Refused(
            "nothing shows that the upgrade has ended: an interrupted one lacks data",
            hint="let it end, or start the old cluster and upgrade again. If you have checked that the new one has "
            "all data: threefold upgrade accept --force",
        )
    if doubt and seen.predecessor and not force:
        raise Refused(
            f"the primary was not upgraded from the newest state of the protected database: {doubt}",
            hint="upgrade production itself; to protect this cluster in its place: threefold upgrade accept --force",
        )
    if doubt and not force:
        raise Refused(
            f"the primary is not the result of pg_upgrade on the protected database: {doubt}",
            hint="correct [system] dsn; after a dump and restore: threefold upgrade accept --force",
        )
    if doubt or primary.major == seen.stored.major:
        return f"the database was moved to a new cluster of PostgreSQL {primary.major}"
    return f"PostgreSQL was upgraded from {seen.stored.major} to {primary.major}"


def _is_complete(seen: Situation, primary: RunningCluster) -> bool:
    """Decide whether the upgrade has reached its end. True also if the log has no checkpoint to compare with."""
    if seen.predecessor:
        return primary.has_finished_hook
    if (last := seen.stored.checkpoint) is None:
        return True
    ahead = primary.next_oid - last.next_oid
    if last.shutdown:  # the counter is as it was taken over, or a running server has counted on from there
        return ahead == 0 or ahead >= _PREFETCHED_OIDS
    return ahead >= -_PREFETCHED_OIDS


def _doubt(seen: Situation, primary: RunningCluster) -> str:
    stored = seen.stored
    if before := seen.predecessor:
        is_newest = before.timeline == stored.timeline and not before.has_stopped_before(stored.end)
        return "" if is_newest else "the log has changes that its old cluster lacked"
    if not stored.major:
        return "no snapshot shows which version that had"
    if primary.major <= stored.major:
        return f"its version {primary.major} is not newer than {stored.major}"
    if missing := sorted(set(seen.notice.databases or stored.databases) - set(primary.databases)):
        return f"it lacks the database {', '.join(missing)}"
    if primary.position < stored.end:
        return f"its WAL is at {primary.position}, before the end of the log, {stored.end}"
    next_xid = stored.checkpoint.next_xid if stored.checkpoint else 0
    if primary.first_xid and next_xid and 0 < (next_xid - primary.first_xid) % 2**32 < 2**31:
        return (
            f"it began at transaction {primary.first_xid}, the log ends at {next_xid % 2**32}; "
            "it may come from an older copy"
        )
    return ""


def _require_protection(seen: Situation) -> None:
    primary = writable_primary(seen)
    if primary.system_identifier != seen.stored.system_identifier or not seen.stored.has_snapshot:
        raise Refused(f"PostgreSQL {primary.version} cannot be recovered yet", hint="threefold upgrade accept")
    if seen.folder_system not in {None, primary.system_identifier}:
        raise Refused(
            "the active site's data_dir holds another cluster than the primary: an agent would start that one",
            hint="set data_dir to the primary's folder, and restart the site's agent",
        )
    if not primary.streams:
        raise Unavailable("no protection service streams from the primary", hint="threefold protect")
    for problem in primary.lasting_exceptions:
        raise Refused(problem.text, hint=Remedy(problem.remedy, " If that is intended, add --force"))
    if seen.alarmed_agents:
        raise Unavailable(
            f"the agent at {', '.join(seen.alarmed_agents)} takes the primary for failed, and could order a switch",
            hint="check that it can log in: listen_addresses and pg_hba.conf. If it has just ended, wait a minute",
        )


def writable_primary(seen: Situation) -> RunningCluster:
    """Return the running primary. Raises Unavailable if it cannot be queried or is in recovery."""
    if seen.primary is None:
        raise Unavailable(
            f"cannot query the primary: {seen.primary_error}",
            hint="check that it runs and admits the role, then try again",
        )
    if seen.primary.in_recovery:
        raise Unavailable("the server at the primary's address is in recovery", hint="promote it, then try again")
    return seen.primary


def _require_feature(processes: Iterable[KnownProcess]) -> None:
    if reason := why_held_back(processes, Feature.POSTGRESQL_UPGRADES):
        raise Refused(reason, hint="upgrade Threefold first: `threefold upgrade check` lists the steps")


def _require_no_switch(seen: Situation) -> None:
    if seen.switching:
        raise Refused("a switch between the sites is not complete", hint="wait for it: threefold status")
