"""What `threefold upgrade` knows about the log, the primary and the processes. Pure."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum

from threefold.kernel.lsn import Lsn
from threefold.kernel.output.finding import Finding
from threefold.protect.primary.cluster_manager import Manager
from threefold.protect.registry.known_processes import KnownProcess
from threefold.storage.quorum.upgrade_notice import UpgradeNotice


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
    next_xid: int = 0  # of a checkpoint near the log's end; 0: none. Read only if the primary is another system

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
    copy_ended: bool = False  # that copy was upgraded or recovered, and is neither promoted nor being made again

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
