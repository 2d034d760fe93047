"""The facts about the primary that `threefold check` and the leader judge.

A fact that could not be read is None, or a text that says why.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, field

from threefold.kernel.errors import ThreefoldError
from threefold.kernel.output.sql_text import identifier
from threefold.protect.applications.known_applications import Application
from threefold.protect.primary.cluster_manager import Manager

# Identifies a running postmaster: its start time in microseconds, whatever the session's time zone is.
STARTED_SQL = "(extract(epoch FROM pg_catalog.pg_postmaster_start_time()) * 1000000)::int8::text"

SETTINGS = (
    "archive_mode",
    "data_checksums",
    "data_directory",
    "fsync",
    "full_page_writes",
    "idle_replication_slot_timeout",
    "max_replication_slots",
    "max_slot_wal_keep_size",
    "max_wal_senders",
    "server_version",
    "server_version_num",
    "shared_preload_libraries",
    "summarize_wal",
    "synchronous_commit",
    "synchronous_standby_names",
    "wal_level",
    "wal_sender_timeout",
    "wal_summary_keep_time",
)

# The settings above that ALTER ROLE and ALTER DATABASE can change.
OVERRIDABLE = ("synchronous_commit", "wal_sender_timeout")
_MILLISECONDS = {"ms": 1, "s": 1000, "min": 60_000, "h": 3_600_000, "d": 86_400_000}


def base_unit(shown: str) -> str:
    """Convert the output of SHOW to the format of pg_settings: times in milliseconds, everything else unchanged."""
    match = re.fullmatch(r"(\d+)(ms|s|min|h|d)", shown)
    return str(int(match[1]) * _MILLISECONDS[match[2]]) if match else shown


@dataclass(frozen=True, slots=True)
class Override:
    """A value set by ALTER DATABASE or ALTER ROLE; None stands for every database, or every role."""

    database: str | None
    role: str | None
    name: str
    value: str

    @property
    def whose(self) -> str:
        """Name the role or database to which this value applies, for messages, such as "role app in database shop"."""
        if self.role is None:
            return f"database {self.database}" if self.database else "every role"
        return f"role {self.role}" + (f" in database {self.database}" if self.database else "")

    @property
    def target(self) -> str:
        """Return what follows ALTER in a statement that changes this override, such as ``ROLE ALL``."""
        if self.role is None and self.database:
            return f"DATABASE {identifier(self.database)}"
        role = "ALL" if self.role is None else identifier(self.role)
        inside = f" IN DATABASE {identifier(self.database)}" if self.database else ""
        return f"ROLE {role}{inside}"

    @property
    def reset(self) -> str:
        """Return the ALTER statement that removes this override."""
        return f"ALTER {self.target} RESET {self.name};"


@dataclass(frozen=True, slots=True)
class DatabaseFacts:
    """What `threefold check` has found inside one database of the primary."""

    name: str
    unseen: str = ""  # why it could not be checked
    application: Application | None = None
    invalid_indexes: tuple[str, ...] = ()  # unique ones, which are not being built


@dataclass(frozen=True, slots=True)
class StandbyFacts:
    """A standby that is connected to the primary, as pg_stat_replication shows it."""

    application_name: str
    state: str
    sync_state: str
    confirms: bool = True  # it has reported a flush position


@dataclass(frozen=True, slots=True)
class NodeFacts:
    """A host of the connection string. With ``error`` it did not answer, and only its ``name`` is known."""

    name: str
    error: ThreefoldError | None = None
    in_recovery: bool = False
    system: int = 0
    started: str = ""  # its postmaster; two addresses of one server have the same
    member: str = ""  # the application_name with which a replica streams
    manager: Manager | None = None
    settings: Mapping[str, str] = field(default_factory=dict)
    altered: frozenset[str] = frozenset()  # by ALTER SYSTEM, on a managed node
    slots: tuple[str, ...] = ()
    replication_error: ThreefoldError | None = None


@dataclass(frozen=True, slots=True)
class Facts:
    """All that `threefold check` has read from the primary and its cluster.

    ``replication`` and ``monitor`` are rights.
    """

    role: str
    replication: bool
    monitor: bool
    in_recovery: bool
    settings: Mapping[str, str]
    overrides: tuple[Override, ...] = ()
    standbys: tuple[StandbyFacts, ...] = ()
    wal_senders: int = 0  # without the reserves
    reserves: int = 0  # the guard's idle WAL senders, which give way to Threefold's other processes
    slots: tuple[str, ...] = ()
    slot: str = "threefold"  # the name of our slot, which may not exist yet
    databases: tuple[DatabaseFacts, ...] = ()
    tablespaces: tuple[str, ...] = ()
    size_bytes: int | None = None
    free_bytes: int | None = None  # on the disk with pg_wal
    pending_restart: tuple[str, ...] = ()
    pooled: bool = False  # the DSN leads to a connection pooler
    reads_rules: bool = True  # the role may read the rules of pg_hba.conf
    misplaced_grants: tuple[str, ...] = ()  # the applications' databases in which that is granted
    superuser: str = "postgres"  # the role that initdb has created
    has_maintenance_login: bool = True  # the role can log in to postgres or template1
    manager: Manager | None = None
    nodes: tuple[NodeFacts, ...] = ()  # empty for a plain server that is the only host

    @property
    def replica_nodes(self) -> list[NodeFacts]:
        """Return the hosts of the connection string that are replicas in a managed cluster."""
        return [node for node in self.nodes if node.in_recovery and node.manager is not None]

    @property
    def slot_is_shared(self) -> bool:
        """Return whether the replicas show that the manager keeps our replication slot on every node."""
        return bool(self.replica_nodes) and all(self.slot in node.slots for node in self.replica_nodes)

    @property
    def major(self) -> int:
        """Return the primary's major version of PostgreSQL, such as 17."""
        return int(self.settings["server_version_num"]) // 10_000
