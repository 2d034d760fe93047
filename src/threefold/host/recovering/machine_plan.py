"""Plans the whole recovery on a new machine, for `threefold recover FILE`, and makes way for it.

Each run makes a new plan, from what the machine has. So an interrupted run needs only the little that
`WholeRecovery` keeps.
"""

from __future__ import annotations

import asyncio
import pwd
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from typing import Final

from threefold.host.recovering.packages import can_install, install_packages, missing_packages, needs_repository
from threefold.host.systemd.systemctl import systemctl
from threefold.kernel import local_files
from threefold.kernel.disk.atomic_file import replace_file
from threefold.kernel.errors import BadInput
from threefold.kernel.file_versions import FileVersions
from threefold.kernel.installation import systemd_runs
from threefold.kernel.parsing.json_records import dump_record, load_record
from threefold.protect.components import Components
from threefold.protect.reports.leader_beacon import LeaderStatus, read_leader
from threefold.recover.before.first_questions import protected_server
from threefold.recover.machine.clusters import Cluster, debian_clusters
from threefold.recover.machine.needs import MachineNeed
from threefold.recover.server_settings.original_server import still_receives
from threefold.recover.sheet.recovery_sheet import facts_of_stores
from threefold.recover.sheet.server_facts import ServerFacts
from threefold.settings.sections.sections import Settings

_LONG_SILENT: Final = timedelta(minutes=2)  # a living leader has reported since, or has just been woken


@dataclass(frozen=True, slots=True)
class WholeRecovery:
    """What a folder remembers of the `threefold recover FILE` that has made it.

    ``owners`` names the users of the application's files. The other fields are set once the plan is agreed;
    ``services`` are the application's. ``to`` and ``file_versions`` are the chosen values of those options. The fields
    from ``file`` on are for the day after an attack.
    """

    system: str
    owners: tuple[str, ...] = ()
    into: Path | None = None
    port: int = 0
    target: str = ""
    services: tuple[str, ...] = ()
    is_done: bool = False
    typed_to: str | None = None  # the value of --to in the command that has led to ``to``
    to: str | None = None
    file_versions: FileVersions | None = None
    file: Path | None = None  # the recovery file, which has the stolen keys
    goes_back: bool = False  # the database in ``into`` is being replaced by one of another time
    is_approved: bool = False  # the user has looked at the data
    successor: Path | None = None  # the folder with the new keys
    predecessor: Path | None = None  # in that folder: the one whose record counts

    @classmethod
    def of(cls, folder: Path) -> WholeRecovery | None:
        """Read the record of a folder. Returns None for a folder that another command has made."""
        with suppress(OSError, ValueError):
            return load_record(cls, (folder / local_files.WHOLE_RECOVERY).read_bytes())
        return None

    def text(self) -> str:
        return dump_record(self).decode()

    def save(self, folder: Path) -> None:
        """Write the record. Raises BadInput."""
        try:
            replace_file(folder / local_files.WHOLE_RECOVERY, self.text())
        except OSError as error:
            raise BadInput(f"cannot write into {folder}: {error.strerror}", hint="run the command as root") from None


@dataclass(frozen=True, slots=True, kw_only=True)
class MachinePlan:
    """What the command has found, and will change besides the database and the files.

    ``leader`` is the last report of the old site, and ``is_alive`` says that this site still protects its database.
    ``clusters`` have the database's port. ``services`` are the application's. ``missing_users`` own its files.
    ``needs_repository`` says that apt's lists lack the database's version of PostgreSQL.
    """

    server: ServerFacts
    leader: LeaderStatus | None
    is_alive: bool
    packages: Sequence[MachineNeed]
    needs_repository: bool = False
    clusters: Sequence[Cluster]
    services: Sequence[str]
    missing_users: Sequence[str]


async def plan_machine(parts: Components, owners: Sequence[str], into: Path, port: int) -> MachinePlan:
    """Look at the stores and at this machine, and change nothing. Raises ThreefoldError."""
    server, leader, is_alive = await asyncio.gather(
        facts_of_stores(parts), read_leader(parts.stores, parts.keyring), _is_alive(parts)
    )
    on_port = [each for each in debian_clusters() if each.port == str(port) and not each.has_folder(into)]
    packages = missing_packages(parts.settings, server) if can_install() else ()
    return MachinePlan(
        server=server,
        leader=leader,
        is_alive=is_alive,
        packages=packages,
        needs_repository=needs_repository(server, packages),
        clusters=[each for each in on_port if each.runs or each.starts_at_boot],
        services=_services_of(owners),
        missing_users=[name for name in owners if not _exists(name)],
    )


async def _is_alive(parts: Components) -> bool:
    """Decide whether a leader still receives the old server's log. `threefold up` judges that again, and exactly.

    The old server's address shows nothing here: it is usually localhost, where a package's empty cluster answers.
    """
    if parts.settings.system.as_of:
        return False
    protected = protected_server(parts)
    report = await protected.last_report()
    if report is None or (not report.awaited and parts.clock.now() - report.at > _LONG_SILENT):
        return False
    return await still_receives(protected, report, parts.clock)


def _exists(user: str) -> bool:
    with suppress(KeyError):
        return pwd.getpwnam(user) is not None
    return False


def _services_of(owners: Sequence[str]) -> list[str]:
    """List the application's services: those that run or start at boot, as a user who owns its files."""
    users = set(owners) - {"postgres"}
    if not (users and systemd_runs()):
        return []
    found = []
    shown = systemctl("show", "--all", "--property=Id,User,Type,ActiveState,UnitFileState", "*.service")
    for block in filter(None, shown.split("\n\n")):
        unit = dict(line.partition("=")[::2] for line in block.splitlines())
        is_used = unit.get("ActiveState") in {"active", "activating"} or unit.get("UnitFileState") == "enabled"
        is_server = unit.get("Type") != "oneshot" and not unit["Id"].startswith(("threefold", "postgresql", "user@"))
        if unit.get("User") in users and is_used and is_server:
            found.append(unit["Id"])
    return sorted(found)


def make_way(plan: MachinePlan, settings: Settings, note: Callable[[str], None]) -> None:
    """Install the packages, and stop what must not run during the recovery. Raises ThreefoldError."""
    if plan.packages:
        install_packages(settings, plan.server, note)
    if plan.services:
        note(f"stopping {', '.join(plan.services)}")
        systemctl("stop", *plan.services)
    for cluster in plan.clusters:
        note(f"stopping {cluster}")
        cluster.retire()
