"""The processes of a system: when the settings need each, its command, and its place in the order.

Both kinds of `threefold up` start and stop their children by `PROCESSES`, and systemd/system_services.py derives the
units from it. A new row is therefore run by both. An optional feature is only a command here, and is not imported.
The resident `up` loads this module, so the settings are imported only as types.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable
from dataclasses import dataclass
from datetime import datetime, timedelta
from enum import Enum, IntEnum, StrEnum, auto
from pathlib import Path
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from threefold.settings.home import Home
    from threefold.settings.sections.sections import Settings

WATCHDOG_S: Final = 60
SLOW_WATCHDOG_S: Final = 300  # for a process that deletes or scans large folders in its event loop
_OF_STORES: Final = ("system", "keys", "store")


class ProcessRole(StrEnum):
    """The name of a process in `--role` and in its unit."""

    PROTECT = "protect"
    GUARD = "guard"
    FILES = "files"
    STORES = "stores"
    UP = "up"
    STANDBY = "standby"
    SENTINEL = "sentinel"
    SOURCE = "source"
    CRM = "crm"
    RECORDS = "records"
    WATCH = "watch"
    PLAN = "plan"
    CONSOLE = "console"
    SNAPSHOT = "snapshot"
    PRUNE = "prune"
    SCRUB = "scrub"
    DRILL = "drill"
    STORAGE = "storage"


class RunBy(Enum):
    """What runs the processes of a system."""

    UP = auto()
    FOLDER_UNITS = auto()  # systemd, for a folder of `threefold init`
    NAMED_UNITS = auto()  # systemd, for NAME.toml of this host


class StopStage(IntEnum):
    """The order in which the servers of `up` stop. PostgreSQL's last changes need the protection and two stores."""

    OBSERVERS = auto()  # first, so that the plan does not record the shutdown as a failure of the site
    APPLICATION = auto()
    PRIMARY = auto()
    PROTECTION = auto()
    STANDBY = auto()
    STANDBY_DATABASE = auto()
    STORES = auto()


class RestartStage(IntEnum):
    """The order in which services restart, one at a time, so that commits continue."""

    GUARD = auto()  # first, so that it runs while the others restart
    STORES = auto()
    NOT_AWAITED = auto()  # no commit waits for these
    FILES = auto()
    PROTECT = auto()  # last: it holds new formats back


@dataclass(frozen=True, slots=True, kw_only=True)
class Hosting:
    """How this host runs a system."""

    settings: Settings
    run_by: RunBy
    owns_primary: bool  # the folder has its own PostgreSQL
    has_local_stores: bool
    has_files_agent: bool


@dataclass(frozen=True, slots=True)
class RegularJob:
    """A Threefold command that runs regularly, by up/job_schedule.py or by a timer of systemd.

    It starts within ``spread`` after ``hour``, local time, daily or on the first of the month. ``retry`` is the pause
    after a failure; None waits until the next regular time.
    """

    verb: str
    options: tuple[str, ...]
    hour: int
    spread: timedelta
    retry: timedelta | None
    monthly: bool = False

    @property
    def command(self) -> str:
        return " ".join((self.verb, *self.options))

    def next_after(self, moment: datetime, system: str) -> datetime:
        """The first regular time after ``moment``. Each system has its own, which is always the same."""
        offset = timedelta(minutes=zlib.crc32(f"{system} {self.verb}".encode()) % (self.spread // timedelta(minutes=1)))
        day = moment.astimezone().replace(hour=self.hour, minute=0, second=0, microsecond=0, tzinfo=None)
        days = (day + timedelta(days=number) for number in range(-2, 34))
        times = ((each + offset).astimezone() for each in days if each.day == 1 or not self.monthly)
        return next(each for each in times if each > moment)


@dataclass(frozen=True, slots=True, kw_only=True)
class SystemProcess:
    """One row of the table."""

    description: str
    command: str  # without --config
    is_needed: Callable[[Hosting], bool] = lambda _: True  # otherwise only `--role` asks for it
    secrets: tuple[str, ...] = _OF_STORES  # the sections of the settings whose secrets it reads
    child: str = ""  # its name in run/ and log/, if `up` keeps it as a child process
    stop_stage: StopStage = StopStage.OBSERVERS
    restart_stage: RestartStage = RestartStage.NOT_AWAITED
    watchdog_s: int = WATCHDOG_S  # after this silence, it is killed as frozen
    serves_all: bool = False  # its verb has --all, so one process can serve all systems

    @property
    def arguments(self) -> list[str]:
        return self.command.split()


def warm_standby_folder(settings: Settings) -> Path | None:
    """Return the data folder of the warm standby, or None if the settings have none."""
    recovery = settings.recovery
    if recovery.standby != "warm" or recovery.data_dir is None:
        return None
    return settings.path(recovery.data_dir)


def _needs_standby_agent(host: Hosting) -> bool:
    """Under `up`, the DRaaS server starts that of an existing database. It outlives `up`, as it may become primary."""
    is_left_to_leader = host.run_by is RunBy.UP and not host.owns_primary
    return warm_standby_folder(host.settings) is not None and not is_left_to_leader


def _needs_records_api(host: Hosting) -> bool:
    settings = host.settings
    if settings.crm is None or not settings.runs_crm:
        return False
    if host.run_by is RunBy.UP:
        return settings.records_token is not None
    return bool(settings.crm.records_url)


def _needs_watch(host: Hosting) -> bool:
    settings = host.settings
    can_undo = settings.crm is not None and settings.records_token is not None
    return host.run_by is not RunBy.NAMED_UNITS and (can_undo or "alerts" in settings.model_fields_set)


JOBS: Final = {
    "snapshot": RegularJob("snapshot", (), hour=0, spread=timedelta(hours=4), retry=timedelta(minutes=15)),
    "prune": RegularJob("prune", (), hour=5, spread=timedelta(hours=2), retry=timedelta(hours=1)),
    "scrub": RegularJob(
        "store scrub", ("--rate", "20MB/s"), hour=8, spread=timedelta(days=1), retry=timedelta(days=1), monthly=True
    ),
    # The command decides whether a drill is due, and when a failed one is repeated.
    "drill": RegularJob("drill run", ("--if-due",), hour=1, spread=timedelta(hours=3), retry=None),
}

# `up` starts its children in this order.
PROCESSES: Final = {
    ProcessRole.PROTECT: SystemProcess(
        description="DRaaS server",  # with another text, `service install` would restart the installed unit
        command="protect --wait",
        secrets=(*_OF_STORES, "alerts", "desk"),
        child="protect",
        stop_stage=StopStage.PROTECTION,
        restart_stage=RestartStage.PROTECT,
        serves_all=True,
    ),
    # `up` starts it detached, because it has to act when `up` has ended.
    ProcessRole.GUARD: SystemProcess(
        description="guard",
        command="guard",
        is_needed=lambda host: host.run_by is RunBy.FOLDER_UNITS or host.settings.system.max_wait is not None,
        secrets=(*_OF_STORES, "alerts"),
        restart_stage=RestartStage.GUARD,
        watchdog_s=15,
    ),
    # `up` starts one for each standby name, as `files` or `files_NAME`.
    ProcessRole.FILES: SystemProcess(
        description="files agent",
        command="files run",
        is_needed=lambda host: host.has_files_agent,
        secrets=(*_OF_STORES, "files", "alerts"),
        child="files",
        stop_stage=StopStage.PROTECTION,
        restart_stage=RestartStage.FILES,
    ),
    # `up` starts a storage server for each local store, before everything else.
    ProcessRole.STORES: SystemProcess(
        description="local storage servers",
        command="up --stores-only",
        is_needed=lambda host: host.has_local_stores,
        restart_stage=RestartStage.STORES,
    ),
    ProcessRole.UP: SystemProcess(
        description="database and all its servers",
        command="up",
        is_needed=lambda host: host.run_by is RunBy.FOLDER_UNITS and host.owns_primary,
        secrets=(*_OF_STORES, "files", "alerts", "crm", "records", "desk"),
        watchdog_s=SLOW_WATCHDOG_S,
    ),
    ProcessRole.STANDBY: SystemProcess(
        description="standby agent",
        command="standby",
        is_needed=_needs_standby_agent,
        secrets=(*_OF_STORES, "alerts"),
        child="standby",
        stop_stage=StopStage.STANDBY,
        watchdog_s=SLOW_WATCHDOG_S,
    ),
    ProcessRole.SENTINEL: SystemProcess(
        description="sentinel",
        command="sentinel",
        is_needed=lambda _: False,  # it belongs on a third host
        secrets=(*_OF_STORES, "alerts"),
        serves_all=True,
    ),
    ProcessRole.SOURCE: SystemProcess(
        description="copy of the managed database",
        command="source run",
        is_needed=lambda host: host.settings.source is not None and not host.owns_primary,
        secrets=("system", "source"),
        child="source",
    ),
    ProcessRole.CRM: SystemProcess(
        description="CRM",
        command="crm serve",
        is_needed=lambda host: host.settings.runs_crm,
        secrets=("crm",),
        child="crm",
        stop_stage=StopStage.APPLICATION,
    ),
    # Under `up`, the console serves it.
    ProcessRole.RECORDS: SystemProcess(
        description="records API",
        command="records serve --api-only",
        is_needed=_needs_records_api,
        secrets=(*_OF_STORES, "records", "crm"),
        watchdog_s=SLOW_WATCHDOG_S,
    ),
    ProcessRole.WATCH: SystemProcess(
        description="mass change alerts",
        command="records watch",
        is_needed=_needs_watch,
        secrets=(*_OF_STORES, "records", "alerts"),
        child="alerts",
    ),
    # Under `up`, the console serves it. Only the demo runs it as a child.
    ProcessRole.PLAN: SystemProcess(
        description="disaster plan",
        command="plan serve",
        is_needed=lambda host: "plan" in host.settings.model_fields_set,
        secrets=(*_OF_STORES, "crm", "calls"),
        child="plan",
    ),
    ProcessRole.CONSOLE: SystemProcess(
        description="console", command="console", child="console", watchdog_s=SLOW_WATCHDOG_S, serves_all=True
    ),
    ProcessRole.SNAPSHOT: SystemProcess(description="daily snapshot", command=JOBS["snapshot"].command),
    ProcessRole.PRUNE: SystemProcess(description="daily prune", command=JOBS["prune"].command),
    ProcessRole.SCRUB: SystemProcess(description="monthly scrub", command=JOBS["scrub"].command),
    ProcessRole.DRILL: SystemProcess(description="drill, when it is due", command=JOBS["drill"].command),
    ProcessRole.STORAGE: SystemProcess(
        description="storage server",
        command="storage serve",
        is_needed=lambda _: False,  # it belongs to no system
        restart_stage=RestartStage.STORES,
    ),
}


def needed_roles(host: Hosting) -> list[ProcessRole]:
    """List the roles that the settings imply, in the order of the table."""
    roles = [role for role, process in PROCESSES.items() if process.is_needed(host)]
    if ProcessRole.UP in roles:  # that service runs all other servers
        return [role for role in roles if role in {ProcessRole.GUARD, ProcessRole.UP} or role in JOBS]
    return roles


def roles_under_up(home: Home) -> list[ProcessRole]:
    """List the roles that `threefold up` runs for a folder."""
    host = Hosting(
        settings=home.settings,
        run_by=RunBy.UP,
        owns_primary=home.owns_primary,
        has_local_stores=bool(home.local_stores),
        has_files_agent=bool(home.settings.files),  # up/file_agents.py decides which are on this host
    )
    return needed_roles(host)


def process_of_child(name: str) -> SystemProcess | None:
    """Find the row for a name in run/. Returns None for a store, PostgreSQL or a single command."""
    child = ProcessRole.FILES if name.startswith(f"{ProcessRole.FILES}_") else name
    return next((process for process in PROCESSES.values() if process.child == child), None)
