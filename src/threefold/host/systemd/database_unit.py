"""The text of the unit that runs a recovered PostgreSQL. Pure.

The unit runs `postgres -D FOLDER` and nothing of Threefold, so it remains when Threefold is removed. All settings stay
in the data folder, where snapshots store them. A cluster of Debian (database_cluster.py) has the package's unit, and
gets only an addition to it.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from threefold.host.systemd.units import literal, word

DATABASE_HEADER: Final = "# Written by Threefold for a recovered database. Change it with `systemctl edit`."

# Not every build of PostgreSQL reports to systemd, so this waits for the state in postmaster.pid, as pg_ctl does.
_WAIT_UNTIL_READY: Final = (
    'cd "$$PGDATA"; until grep -qsx "$$MAINPID" postmaster.pid && grep -qsE "^(ready|standby)" postmaster.pid; '
    'do kill -0 "$$MAINPID" || exit 1; sleep 0.1; done'
)
_CREATE_IF_MISSING: Final = '[ -e "$$0" ] || install -d -m "$$1" -o "$$2" -g "$$3" "$$0"'


@dataclass(frozen=True, slots=True)
class SocketFolder:
    """A folder for PostgreSQL's socket that a reboot deletes, with its present mode and owner."""

    path: Path
    mode: int
    uid: int
    gid: int


@dataclass(frozen=True, slots=True)
class DatabaseUnit:
    """A systemd unit that runs a PostgreSQL server.

    ``folders`` are those of tablespaces and the WAL. ``after`` names the services that commits wait for. They stop
    after PostgreSQL, and so confirm its last commits. ``before`` names other servers with the same port, which must not
    get it first.
    """

    system: str
    program: Path
    data_dir: Path
    user: str
    folders: Sequence[Path] = ()
    socket_folders: Sequence[SocketFolder] = ()
    environment: Mapping[str, str] = field(default_factory=dict)
    after: Sequence[str] = ()
    before: Sequence[str] = ()

    def text(self) -> str:
        """Return the text of the unit file. Raises BadInput for a value that a unit cannot express."""
        sections = [*self._unit(), "", *self._service(), "", "[Install]", "WantedBy=multi-user.target"]
        return "\n".join([DATABASE_HEADER, *sections, ""])

    def drop_in(self) -> str:
        """Return what the unit of a Debian cluster lacks: the order, the mounts and the socket folders."""
        service = ["[Service]", *self._socket_steps(f"/sbin/runuser -u {self.user} -- "), "OOMPolicy=continue"]
        return "\n".join([DATABASE_HEADER, "[Unit]", *self._dependencies(), "", *service, ""])

    def _unit(self) -> Iterator[str]:
        yield from ("[Unit]", f"Description=PostgreSQL ({literal(self.system)})", *self._dependencies())
        yield from ("StartLimitIntervalSec=5min", "StartLimitBurst=10")

    def _dependencies(self) -> Iterator[str]:
        yield "Wants=network-online.target"
        yield from (f"After={unit}" for unit in ("network-online.target", *self.after))
        yield from (f"Before={unit}" for unit in self.before)
        yield from (f"RequiresMountsFor={word(str(path))}" for path in (self.data_dir, *self.folders))

    def _socket_steps(self, as_user: str = "") -> Iterator[str]:
        """Create the socket folders. ``as_user`` is the command that drops the rights in a unit that runs as root."""
        for each in self.socket_folders:
            prefix = "+" if each.path.is_relative_to("/run") else as_user  # only root can create a folder in /run
            path = word(str(each.path)).replace("$", "$$")
            yield f"ExecStartPre=-{prefix}/bin/sh -c '{_CREATE_IF_MISSING}' {path} {each.mode:o} {each.uid} {each.gid}"

    def _service(self) -> Iterator[str]:
        yield from ("[Service]", "Type=exec", f"User={self.user}", "UMask=0077")
        variables = {"PGDATA": str(self.data_dir), "LC_ALL": "C", "PG_OOM_ADJUST_FILE": "/proc/self/oom_score_adj"}
        yield from (
            f"Environment={word(f'{name}={value}')}" for name, value in {**variables, **self.environment}.items()
        )
        yield from self._socket_steps()
        yield f"ExecStart={word(f':{self.program}')} -D {word(str(self.data_dir))}"
        yield f"ExecStartPost=/bin/sh -c '{_WAIT_UNTIL_READY}'"
        yield "ExecReload=/bin/sh -c 'kill -HUP $$MAINPID'"
        yield from ("KillMode=mixed", "KillSignal=SIGINT", "TimeoutStartSec=infinity", "TimeoutStopSec=1h")
        yield from ("Restart=on-failure", "RestartSec=5", "OOMScoreAdjust=-900", "OOMPolicy=continue")
