"""The names and the text of the unit files, for systemd 247 or newer. Pure.

systemd restarts a unit by stopping it and then starting it, and commits would wait for the whole start. Two kinds of
units therefore prepare their restart. The DRaaS server and the files agent first start a *bridge*, a second process
that takes over when they end. They and the local stores take turns, so that two stores always answer.
"""

from __future__ import annotations

import glob
import re
import shlex
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final

from threefold.host.init.service_state import SERVICE_STATE, production_dir
from threefold.host.process_table import WATCHDOG_S, ProcessRole
from threefold.kernel.errors import BadInput
from threefold.kernel.installation import TARGETS_SUFFIX, TARGETS_VARIABLE
from threefold.kernel.process.stop_mark import POWER_OFF, STOP_MARK
from threefold.kernel.process.unit_rights import HEADER, MAY_CHANGE_USER, MAY_USE_LOW_PORT

_NAME: Final = r"[A-Za-z0-9][A-Za-z0-9_.-]{0,99}"
_UNIT: Final = re.compile(
    rf"threefold-({'|'.join(ProcessRole)})(?:-all|(?:-[A-Za-z0-9-]+)?@({_NAME}))\.(?:service|timer)"
)

# PrivateTmp, PrivateIPC and RemoveIPC would take files and shared memory from a PostgreSQL that outlives the service.
# MemoryDenyWriteExecute would break its JIT compiler.
_SANDBOX: Final = (
    "UMask=0077",
    "ProtectSystem=strict",
    "ProtectHome=read-only",
    "NoNewPrivileges=yes",
    "PrivateDevices=yes",
    "ProtectClock=yes",
    "ProtectControlGroups=yes",
    "ProtectKernelLogs=yes",
    "ProtectKernelModules=yes",
    "ProtectKernelTunables=yes",
    "RestrictAddressFamilies=AF_UNIX AF_INET AF_INET6 AF_NETLINK",
    "RestrictNamespaces=yes",
    "RestrictRealtime=yes",
    "RestrictSUIDSGID=yes",
    "LockPersonality=yes",
    "SystemCallArchitectures=native",
)
# An application may give each new file the mode 600, so neither a group nor an ACL is enough. The folders are not named
# in the unit: a bind mount would hide a replaced folder, and RequiresMountsFor would stop the agent, and so all
# commits, when a volume is unmounted. Later mounts reach the service by systemd's default propagation.
READ_ALL: Final = "CAP_DAC_READ_SEARCH"
FOR_ROOT: Final = "SecureBits=no-setuid-fixup"  # access(2) then counts the capabilities; only least_rights.py needs it
SERVICE_USER: Final = "threefold"
STORE_PORT: Final = "THREEFOLD_STORE_PORT"  # in a local store's unit: its metrics target is named after the port
_IS_RESTART: Final = "systemctl list-jobs --no-legend %n | grep -qw restart"
_IS_REBOOT: Final = "systemctl list-jobs --no-legend | grep -q -e reboot.target -e kexec.target"
_IS_SHUTDOWN: Final = "systemctl is-system-running | grep -q stopping"
_SEND_LAST_ALERTS: Final = frozenset({"protect", "files", "up"})
_WATCH_LIMIT: Final = "/proc/sys/fs/inotify/max_user_watches"
_SETTLE_S: Final = 2  # from READY until a process can take over, or a store is used again
_TURN_POLLS: Final = 250  # of 0.2 s; a service that fails to start does not give its turn back
_PLAIN_WORD: Final = re.compile(r"[\w@+=:,./-]+", re.ASCII)
_INVALID_CHARACTER: Final = re.compile(r"[\x00-\x1f\x7f\ud800-\udfff]")


def parse_roles(values: list[str] | None) -> list[ProcessRole]:
    """The values of ``--role``, each with one name or several separated by commas. Raises BadInput."""
    names = [name.strip() for value in values or () for name in value.split(",")]
    for name in names:
        if name not in set(ProcessRole):
            raise BadInput(f"unknown role {name!r}", hint=f"the roles are: {', '.join(ProcessRole)}")
    return [role for role in ProcessRole if role in names]


def service_name(role: ProcessRole, system: str | None, part: str = "") -> str:
    """Name a service. Raises BadInput.

    ``system``: None for the service that all systems share. ``part``: the store, where each has its own service.
    """
    if system is None:
        return f"threefold-{role}-all"
    if not re.fullmatch(_NAME, system):
        raise BadInput(f"invalid name {system!r} for a service", hint="use letters, digits and hyphens, such as crm-2")
    return f"threefold-{role}{f'-{part}' if part else ''}@{system}"


def bridge_name(service: str) -> str:
    """Name the unit that does the work of a service during its restart."""
    return service.replace("@", "-bridge@", 1)


def is_bridge(unit: str) -> bool:
    return unit.startswith((f"threefold-{ProcessRole.PROTECT}-bridge@", f"threefold-{ProcessRole.FILES}-bridge@"))


def parse_unit(file_name: str) -> tuple[ProcessRole, str | None] | None:
    """The role and the system of a unit; None for another program's."""
    match = _UNIT.fullmatch(file_name)
    return (ProcessRole(match[1]), match[2]) if match else None


@dataclass(frozen=True, slots=True)
class Runtime:
    """What all services of one installation share. ``for_root``: the user runs root's folder (least_rights.py)."""

    python: Path
    user: str
    state_dir: Path
    log_format: str
    for_root: bool = False
    shared_targets: Path | None = None

    def of(self, service: Service) -> Runtime:
        """Return what one service runs with. Root has a state folder of its own, which no other user can change."""
        if not service.as_root:
            return self
        return Runtime(self.python, "root", Path(f"{self.state_dir}-root"), self.log_format, False, self.targets_dir)

    @property
    def temporary_dir(self) -> Path:
        return self.state_dir / "tmp"

    @property
    def production_dir(self) -> Path:
        return production_dir(self.state_dir)

    @property
    def targets_dir(self) -> Path:
        """Each process names its metrics address here, for Prometheus. All users can read it."""
        return self.shared_targets or Path(f"{self.state_dir}{TARGETS_SUFFIX}")


@dataclass(frozen=True, slots=True)
class Timer:
    """When a job runs, in the notation of systemd.time(7). ``spread``: the jobs of many systems start within it.

    ``retry``: the pause before a failed job is started again. None: it waits for the timer.
    """

    calendar: str
    spread: str
    retry: str | None


@dataclass(frozen=True, slots=True)
class Service:
    """One process. ``folders`` and ``files``: what it writes. ``reads``: what its user must be able to read."""

    name: str
    description: str
    arguments: tuple[str, ...]
    environment: Mapping[str, str] = field(default_factory=dict)
    environment_files: tuple[Path, ...] = ()
    reads: tuple[Path, ...] = ()
    folders: tuple[Path, ...] = ()
    files: tuple[Path, ...] = ()
    data_dirs: tuple[Path, ...] = ()  # of PostgreSQL: never created by the installation
    disks: tuple[Path, ...] = ()  # of stores: never created, and not required, because two of three are enough
    may_write: tuple[Path, ...] = ()  # only some of its work needs them: not checked
    may_create: tuple[Path, ...] = ()  # folders among those: created, because systemd ignores a missing one
    in_state_dir: Mapping[str, str] = field(default_factory=dict)  # variables that name a folder in the state folder
    recovers: bool = False  # it may put a production database into `Runtime.production_dir`
    socket_dirs: tuple[Path, ...] = ()  # where its PostgreSQL may create a socket, if they exist
    schedule: Timer | None = None
    watchdog_s: int = WATCHDOG_S
    starts_postgres: bool = False
    reloads: bool = False
    port: int | None = None
    final_exit_code: int | None = None  # no restart follows it
    mounts: bool = False  # it mounts folders in a namespace of its own
    reads_all: bool = False  # it may read the files of all users, and writes only temporary files
    module: str = "threefold"  # the Python module that gets the arguments
    bridged: bool = False  # a second process may run beside it, and takes over when it ends
    turns: str = ""  # services with the same value restart one after the other
    watches: int = 0  # its start raises the host's limit on inotify watches to this number
    is_urgent: bool = False  # it does not wait for the network, and gets the processor before other services
    as_root: bool = False  # although the other services have another user
    capabilities: tuple[str, ...] = ()  # of a user that stands in for root
    owned: tuple[Path, ...] = ()  # each start gives these to that user, with what root has written there

    @property
    def enabled_unit(self) -> str:
        return f"{self.name}.timer" if self.schedule else f"{self.name}.service"


def unit_files(service: Service, runtime: Runtime) -> dict[str, str]:
    """The text of each file, by name. Raises BadInput for a value that a unit cannot express."""
    runtime = runtime.of(service)
    files = {f"{service.name}.service": _service(service, runtime)}
    if service.bridged:
        files[f"{bridge_name(service.name)}.service"] = _bridge(service, runtime)
    if service.schedule:
        files[f"{service.name}.timer"] = _timer(service, service.schedule)
    return {name: "\n".join([HEADER, *lines, ""]) for name, lines in files.items()}


def values_of(text: str, key: str) -> list[str]:
    """The words of all lines with this key, in a file of `unit_files`."""
    lines = (line.removeprefix(f"{key}=") for line in text.split("\n") if line.startswith(f"{key}="))
    return [each.replace("%%", "%") for line in lines for each in shlex.split(line)]


def variables_of(text: str) -> dict[str, str]:
    return dict(each.partition("=")[::2] for each in values_of(text, "Environment"))


def targets_dir_of(text: str) -> Path | None:
    variables = variables_of(text)
    return Path(variables[TARGETS_VARIABLE]) if TARGETS_VARIABLE in variables else None


def _service(service: Service, runtime: Runtime) -> Iterator[str]:
    yield from _head(service, runtime)
    yield from _job(service.schedule) if service.schedule else _server(service, runtime)
    yield from _surroundings(service, runtime)
    if not service.schedule:
        yield from ("", "[Install]", "WantedBy=multi-user.target")


def _bridge(service: Service, runtime: Runtime) -> Iterator[str]:
    """Write the unit that runs only during a restart of ``service``. It leaves the port of the metrics to that one."""
    bridge = replace(
        service,
        description=f"{service.description}, during its restart",
        environment={**service.environment, "THREEFOLD_METRICS_LISTEN": "off"},
    )
    yield from _head(bridge, runtime)
    yield from ("Type=notify", "TimeoutStartSec=30", f"WatchdogSec={service.watchdog_s}", *_kill_mode(service))
    yield from _surroundings(bridge, runtime)


def _head(service: Service, runtime: Runtime) -> Iterator[str]:
    yield from ("[Unit]", f"Description={literal(service.description)}")
    if not service.is_urgent:
        yield "Wants=network-online.target"
        yield "After=network-online.target nss-lookup.target remote-fs.target"
    yield from (f"RequiresMountsFor={word(str(path))}" for path in sorted({*service.folders, *service.data_dirs}))
    yield from ("StartLimitIntervalSec=0", "", "[Service]")
    if service.owned:  # "!": as root, but in the sandbox, so that a link cannot lead to other files
        paths = " ".join(word(str(path)) for path in sorted(set(service.owned)))
        yield f"ExecStartPre=-:!find {paths} -not -user {runtime.user} -exec chown -h {runtime.user}: {{}} +"
    yield f"ExecStart={_command(runtime, service.module, *service.arguments)}"


def _surroundings(service: Service, runtime: Runtime) -> Iterator[str]:
    """Write the user, the variables and the sandbox."""
    own = {*service.folders, *service.files, *service.data_dirs, *service.may_write}
    own |= {runtime.production_dir} if service.recovers else set()
    writable = sorted({runtime.state_dir, runtime.targets_dir, *own})
    if service.reads_all:
        writable = [runtime.temporary_dir]
    yield from (f"SyslogIdentifier={service.name}", f"User={runtime.user}", "LimitNOFILE=65536")
    environment = {"THREEFOLD_LOG": runtime.log_format, "TMPDIR": runtime.temporary_dir, **service.environment}
    environment |= {name: runtime.state_dir / folder for name, folder in service.in_state_dir.items()}
    environment |= {SERVICE_STATE: runtime.state_dir} if service.recovers else {}
    environment[TARGETS_VARIABLE] = runtime.targets_dir
    if mark := _stop_mark(service):
        environment[STOP_MARK] = mark
    yield from (f"Environment={word(f'{name}={value}')}" for name, value in environment.items())
    for path in service.environment_files:  # a pattern, without quotes
        yield "EnvironmentFile=-" + literal(glob.escape(str(path)).replace("\\", "\\\\"))
    yield from (f"ReadWritePaths={word(f'-{path}')}" for path in (*writable, *service.disks, *service.socket_dirs))
    for line in _SANDBOX:
        yield "RestrictNamespaces=user mnt" if service.mounts and line.startswith("RestrictNamespaces=") else line
    yield from _capabilities(service, runtime)


def _capabilities(service: Service, runtime: Runtime) -> Iterator[str]:
    """Write what the service may do beyond its user's rights. systemd merges the lines of one key."""
    has_low_port = service.port is not None and 0 < service.port < 1024
    if service.capabilities or service.reads_all:
        names = " ".join(service.capabilities or [READ_ALL])
        yield from (f"CapabilityBoundingSet={names}", f"AmbientCapabilities={names}")
        yield "SystemCallFilter=~open_by_handle_at"
        yield from [FOR_ROOT] if service.capabilities else ()
        yield from ["CapabilityBoundingSet=CAP_CHOWN"] if service.owned else ()  # for root's step before the start
        yield from MAY_USE_LOW_PORT if has_low_port else ()
    elif runtime.user == "root":
        yield MAY_CHANGE_USER
    elif has_low_port:
        yield from MAY_USE_LOW_PORT
    else:
        yield "CapabilityBoundingSet="


def _server(service: Service, runtime: Runtime) -> Iterator[str]:
    yield from ("Type=notify", "TimeoutStartSec=1h", f"WatchdogSec={service.watchdog_s}")
    yield from ("Restart=always", "RestartSec=100ms")
    yield f"ExecStopPost=-{_command(runtime, 'threefold.service.backoff')}"
    yield from (f"RuntimeDirectory={service.name}", "RuntimeDirectoryPreserve=restart")
    if service.final_exit_code:
        yield f"RestartPreventExitStatus={service.final_exit_code}"
    if service.reloads:
        yield "ExecReload=/bin/sh -c 'kill -HUP ${MAINPID}'"
    if service.is_urgent:
        yield "CPUWeight=1000"
    yield from _raise_watches(service.watches)
    yield from _restart_steps(service)
    yield from _mark_planned_stop(service)
    yield from _kill_mode(service)


def _raise_watches(watches: int) -> Iterator[str]:
    """Write the command that raises the limit, and never lowers it. It runs as root, and its failure is ignored."""
    if watches:
        script = f"test $$(cat {_WATCH_LIMIT}) -ge {watches} || echo {watches} >{_WATCH_LIMIT}"
        yield f"# Raises fs.inotify.max_user_watches to {watches}."
        yield f"ExecStartPre=-+/bin/sh -c '{script}'"


def _restart_steps(service: Service) -> Iterator[str]:
    """Write the commands that keep commits going during a restart. They run as root, and their failure is ignored."""
    if not service.turns:
        return
    turn, mine = f"/run/{service.turns}.turn", f"/run/{service.name}.has-turn"
    before = f"for i in $$(seq {_TURN_POLLS}); do mkdir {turn} 2>/dev/null && break; sleep 0.2; done; touch {mine}"
    after = f"if rm {mine} 2>/dev/null; then sleep {_SETTLE_S}; rmdir {turn}; fi"
    if service.bridged:
        bridge = f"{bridge_name(service.name)}.service"
        before += f"; systemctl start {bridge} && sleep {_SETTLE_S}; else systemctl stop --no-block {bridge}"
        after = f"if systemctl is-active -q {bridge}; then sleep {_SETTLE_S}; systemctl stop {bridge}; fi; {after}"
    yield f"ExecStop=-+/bin/sh -c 'if {_IS_RESTART}; then {before}; fi'"
    yield f"ExecStartPost=-+/bin/sh -c '{after}'"


def _stop_mark(service: Service) -> str:
    """Name the file that keeps a service, and its bridge, from sending a last alert. Returns "" if it sends none."""
    return "" if _SEND_LAST_ALERTS.isdisjoint(service.arguments[:1]) else f"/run/{service.name}.planned"


def _mark_planned_stop(service: Service) -> Iterator[str]:
    """Write the commands that mark a restart or a shutdown. If a bridge has not started, the service may fail too."""
    if mark := _stop_mark(service):
        restarts = _IS_RESTART
        if service.bridged:
            restarts += f" && systemctl is-active -q {bridge_name(service.name)}.service"
        yield f"ExecStop=-+/bin/sh -c 'if {restarts} || {_IS_REBOOT}; then touch {mark}; else rm -f {mark}; fi'"
        yield f"ExecStop=-+/bin/sh -c 'if {_IS_SHUTDOWN}; then touch {mark}{POWER_OFF}; fi'"


def _kill_mode(service: Service) -> Iterator[str]:
    if service.starts_postgres:
        yield "# A PostgreSQL that this service started may be the primary: it must outlive the service."
    yield from (f"KillMode={'process' if service.starts_postgres else 'mixed'}", "OOMPolicy=continue")


def _job(schedule: Timer) -> Iterator[str]:
    yield "Type=exec"
    if schedule.retry:
        yield from ("Restart=on-failure", f"RestartSec={schedule.retry}")
    yield "Nice=10"


def _timer(service: Service, schedule: Timer) -> Iterator[str]:
    yield from ("[Unit]", f"Description={literal(service.description)}", "", "[Timer]")
    yield from (f"OnCalendar={schedule.calendar}", f"RandomizedDelaySec={schedule.spread}")
    yield from ("FixedRandomDelay=yes", "Persistent=yes", "", "[Install]", "WantedBy=timers.target")


def _command(runtime: Runtime, module: str, *arguments: str) -> str:
    """The prefix ":" turns the expansion of $ off."""
    if set(str(runtime.python)) & set("\"'\\"):
        raise BadInput(
            f"systemd cannot start {runtime.python}: its path contains a quote or a backslash",
            hint="install Threefold in another folder, such as /opt/threefold",
        )
    return ":" + " ".join(map(word, (str(runtime.python), "-P", "-m", module, *arguments)))


def word(text: str) -> str:
    """Quote one word of a command or a list. Raises BadInput."""
    if _PLAIN_WORD.fullmatch(text):
        return text
    return '"' + literal(text).replace("\\", "\\\\").replace('"', '\\"') + '"'


def literal(text: str) -> str:
    """Escape systemd's specifiers. Raises BadInput."""
    if _INVALID_CHARACTER.search(text):
        raise BadInput(
            f"invalid value {text!r} for a unit file: it has a control character, or is not UTF-8",
            hint="choose another name",
        )
    return text.replace("%", "%%")
