"""Describes what a caller asks of a recovery, and what it gets back."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from threefold.kernel.lsn import Lsn
from threefold.postgres.binaries import Binaries
from threefold.postgres.server.process import Server
from threefold.protect.primary.cluster_manager import Tool
from threefold.recover.machine.indexes import IndexRebuild
from threefold.recover.plan.log_histories import WantedHistory
from threefold.recover.plan.replay_plan import ReplayPlan
from threefold.recover.plan.targets import Latest, Target
from threefold.recover.point.protected_server import ProtectedServer
from threefold.recover.point.verdict import Verdict
from threefold.recover.replay.start_server import Promoted
from threefold.recover.server_settings.outbound_connections import OutboundConnections
from threefold.storage.files.choice import Moment
from threefold.storage.vault.server_record import LogicalSlot


@dataclass(frozen=True, slots=True)
class StartOptions:
    """How to start PostgreSQL on the restored files. ``settings`` permanently override the settings in all files."""

    find_binaries: Callable[[int], Binaries]
    port: int
    host: str = "127.0.0.1"
    socket_dir: Path | None = None  # None: the old server's socket folders, or a default one
    run_as: str | None = None
    settings: Mapping[str, str] = field(default_factory=dict)
    before_exec: Callable[[], None] | None = None  # see Server
    for_patroni: bool = False  # stop the server after its promotion, and keep its addresses out of the files

    @property
    def listening(self) -> Mapping[str, str]:
        """Return the settings for the port, addresses and socket folders on which PostgreSQL will listen."""
        sockets = str(self.socket_dir) if self.socket_dir else ""
        own = {"port": str(self.port), "listen_addresses": self.host, "unix_socket_directories": sockets}
        return own if self.for_patroni else {**own, **self.settings}

    @property
    def chosen(self) -> Mapping[str, str]:
        """Return the settings that the caller has chosen explicitly, which take precedence over the old server's."""
        if self.socket_dir and not self.for_patroni:
            return {"unix_socket_directories": str(self.socket_dir), **self.settings}
        return dict(self.settings)


@dataclass(frozen=True, slots=True)
class RecoveryRequest:
    """What to recover, and where to."""

    target: Target
    into: Path  # a new folder, or that of an interrupted recovery, which is continued
    only: str | None = None  # read only this store; a note says what that cannot prove
    notes: Sequence[str] = ()  # what the caller has found out about the stores; a `Doubt` changes the verdict
    databases: Sequence[str] = ()  # recover only these databases; requires ``start`` and ``isolated``
    snapshot: str | None = None
    history: WantedHistory | None = None  # None: take the newest of several histories unasked, as a drill does
    lock_folder: Callable[[], None] = lambda: None  # the function that `sole_recovery` yields
    tablespaces: Mapping[int, Path] = field(default_factory=dict)
    wal_dir: Path | None = None
    reuse: bool = False  # ``into`` may be the folder of a stopped server, whose database is replaced
    accept_loss: bool = False  # reuse the folder even if it has commits that the stores lack
    start: StartOptions | None = None  # also start the server and promote it
    # Without ``start``: the programs to which the settings are adapted.
    find_binaries: Callable[[int], Binaries] | None = None
    # How to reach the original server. While that works, the result is an isolated copy
    # (server_settings/outbound_connections.py), unless ``production`` is set. With ``isolated``, and for a ``drill``,
    # it always is.
    protected: ProtectedServer | None = None
    production: bool = False
    isolated: bool = False
    drill: bool = False
    accepted: Sequence[str] = ()  # the setting `accept`, which names the unlogged tables that are caches
    # Open the database even without an extension, or with indexes that cannot be rebuilt (machine/indexes.py).
    open_anyway: bool = False
    for_other_machine: bool = False  # without ``start``: this machine's programs are neither checked nor used
    # A check that is called after the restore, and again before a client can reach the server. If it raises an error,
    # the folder stays unfinished.
    last_check: Callable[[], Awaitable[None]] | None = None
    stores_as_of: str = ""  # the earlier time whose state the stores show, in ISO format
    files: bool = False  # the caller restores the files next: the marker keeps their moment (files/set_restore.py)
    before_successor: Callable[[int], None] = lambda _: None  # gets the replayed timeline before a successor can start

    @property
    def looks_back(self) -> bool:
        """Tell whether an earlier moment is wanted, and not for production. The result is then an isolated copy."""
        is_earlier = not isinstance(self.target, Latest) or bool(self.stores_as_of)
        return is_earlier and not self.production


@dataclass(frozen=True, slots=True)
class RecoveryResult:
    """What a recovery has restored, the server that it has started, and what the user should know about both."""

    snapshot: str
    target: str
    into: Path
    system_identifier: int
    major: int
    timeline: int  # of the replayed WAL; the server writes on `promoted.timeline`
    wal_start: Lsn
    wal_end: Lsn  # the end of the WAL that PostgreSQL was given
    promoted: Promoted | None  # None: not started
    bytes_needed: int  # of the snapshot's files
    bytes_fetched: int  # uncompressed; less than needed with shared chunks, or after an interrupted recovery
    bytes_from: Mapping[str, int]  # store → bytes of packs and manifests read
    seconds: Mapping[str, float]  # phase → duration
    notes: Sequence[str]
    connections: OutboundConnections
    last_commit: str = ""  # the time of the last replayed commit, in PostgreSQL's format; "" if there was none
    slots: Sequence[LogicalSlot] = ()  # of the old server, which PostgreSQL does not recover
    server: Server | None = None
    plan: ReplayPlan | None = None
    owner: str = ""  # the user that owns the restored files
    tablespaces: Mapping[int, Path] = field(default_factory=dict)
    moment: Moment | None = None  # selects the files that belong to this database
    manager: Tool | None = None  # the cluster manager of the old server, or Patroni for its bootstrap
    databases_left_out: Sequence[str] = ()
    indexes: IndexRebuild | None = None  # None: this machine is like the old one
    verdict: Verdict = field(default_factory=Verdict)
