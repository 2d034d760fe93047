"""A history: the steps of an administrator, and the recoveries that are tried after the disaster."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum

FOLDER = "@FOLDER@"  # in a statement: the folder that holds the old server's tablespaces


class Kind(StrEnum):
    ROWS = "rows"
    DDL = "DDL"
    ROLE = "role"
    CREATE_DATABASE = "create database"
    MOVE_DATABASE = "move database"
    DROP_DATABASE = "drop database"
    CREATE_TABLESPACE = "create tablespace"
    MOVE_TABLESPACE = "move tablespace"  # its folder, while the server is stopped
    DROP_TABLESPACE = "drop tablespace"
    MOVE_TABLE = "move table"
    PREPARE = "prepare"
    END_PREPARED = "end prepared"
    ALTER_SYSTEM = "alter system"
    EDIT_SETTINGS = "edit postgresql.conf"
    EDIT_ACCESS = "edit pg_hba.conf"
    LIMIT = "change a limit and restart"
    RESTART = "restart"
    CRASH = "crash"
    FULL_SNAPSHOT = "full snapshot"
    SNAPSHOT = "snapshot"  # incremental from PostgreSQL 17 on
    PRUNE = "prune"
    MARK = "mark"
    IDLE_MARK = "idle mark"
    BUSY_MARK = "mark during a transaction"
    RESTORE_POINT = "restore point"


SNAPSHOTS = frozenset({Kind.FULL_SNAPSHOT, Kind.SNAPSHOT})
MARKS = SNAPSHOTS | {Kind.MARK, Kind.IDLE_MARK, Kind.BUSY_MARK, Kind.RESTORE_POINT}
# PostgreSQL removes files for these before it writes their commit record.
IRREVERSIBLE = frozenset({Kind.MOVE_DATABASE, Kind.DROP_DATABASE, Kind.DROP_TABLESPACE})


class Layout(StrEnum):
    """Where the old server has its settings files and its WAL."""

    PLAIN = "plain"
    DEBIAN = "settings outside the data folder"
    LINKED = "linked settings and pg_wal"


class Target(StrEnum):
    TIME = "time"
    LSN = "LSN"
    NAME = "name"
    END = "end"
    LISTED_TIME = "listed time"
    LISTED_LSN = "listed LSN"
    EARLIEST = "earliest listed time"
    LISTED_END = "listed end"


class Way(StrEnum):
    START = "--start"
    PG_CTL = "pg_ctl"
    SERVICE = "postgres"
    PATRONI = "Patroni"
    PATRONI_BOOTSTRAP = "Patroni's bootstrap"
    PATRONI_KEEPING = "Patroni's bootstrap with keep_existing_recovery_conf"
    OTHER_MACHINE = "another machine"
    EJECT = "eject"
    FAILOVER = "failover"


@dataclass(frozen=True)
class Step:
    kind: Kind
    arguments: tuple[str, ...] = ()  # statements, or what the kind needs
    database: str = "postgres"

    def __str__(self) -> str:
        where = "" if self.database == "postgres" else f" in {self.database}"
        return f"{self.kind}{where}: {'; '.join(self.arguments)}".removesuffix(": ")


@dataclass(frozen=True)
class Kill:
    """The recovery is killed ``delay_s`` after it has begun that many phases with its folder in place."""

    phases: int
    delay_s: float


@dataclass(frozen=True)
class Trial:
    """One recovery. ``step``: the number of the step whose state it must have."""

    way: Way
    target: Target
    step: int
    old_folders: bool  # whether the old server's folders are still there
    kill: Kill | None = None
    mapped: bool = False  # --tablespace names a folder for each tablespace
    reuse: bool = False  # into a copy of the old server's folders

    def __str__(self) -> str:
        parts = [f"{self.way} to the {self.target} of step {self.step}"]
        parts.append("old folders there" if self.old_folders else "old folders gone")
        if self.kill:
            parts.append(f"killed {self.kill.delay_s} s into phase {self.kill.phases}")
        return ", ".join([*parts, *["--tablespace"] * self.mapped, *["--reuse"] * self.reuse])


@dataclass(frozen=True)
class History:
    seed: int
    layout: Layout
    segment_mib: int
    warm: bool  # whether a standby runs during the steps
    lost_store: str
    ejected_store: str
    steps: tuple[Step, ...]
    trials: tuple[Trial, ...]

    def __str__(self) -> str:
        standby = "warm" if self.warm else "cold"
        return "\n".join(
            [
                f"seed {self.seed}: {self.layout}, {self.segment_mib} MiB segments, {standby} standby",
                *(f"step {number}: {step}" for number, step in enumerate(self.steps)),
                f"the primary and {self.lost_store} are lost",
                *(f"trial {number}: {trial}" for number, trial in enumerate(self.trials)),
            ]
        )
