"""Divides the rights among the services of a folder that belongs to root, so that they run as the user threefold.

The settings and keys stay root's, and a capability reads them. So no file that root writes later stops the protection.
Root remains for what starts PostgreSQL as its own user. A folder with its own PostgreSQL becomes the user's as a whole.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path

from threefold.host.init.service_state import SERVICE_STATE
from threefold.host.systemd.account import find_account
from threefold.host.systemd.units import READ_ALL, SERVICE_USER, Runtime, Service
from threefold.kernel.installation import ROOT_JOBS
from threefold.protect.files.sources.mounts import remote_file_system
from threefold.protect.guard.guard_wiring import guard_folder
from threefold.settings.console_folder import STATE_DIR, console_folder_of
from threefold.settings.home import Home

_JOBS_MODULE = "threefold.features.console.jobs.root_jobs"


def can_leave_root(home: Home) -> bool:
    """Decide whether another user than root can run the folder. A network file system ignores capabilities."""
    top = home.folder.resolve()
    is_local = not any(map(remote_file_system, (top, *map(home.disk, home.local_stores), *_folders_of_files(home))))
    has_all_data = all(site.data_dir.resolve().is_relative_to(top) for site in home.settings.sites() if site.data_dir)
    can_be_given = has_all_data and not any(path.is_relative_to(top) for path in _folders_of_files(home))
    return is_local and (can_be_given or not home.owns_primary)


def stands_in_for_root(home: Home, user: str) -> bool:
    """Decide whether services of this user get the divided rights. The owner of the settings needs none."""
    is_owner = (account := find_account(user)) is not None and account.uid == home.config.stat().st_uid
    return user == SERVICE_USER and (home.owns_primary or not is_owner)


def divided(services: Sequence[Service], runtime: Runtime, home: Home) -> Iterator[Service]:
    """Give each service its user and its rights. The console becomes two services."""
    for service in services:
        if home.owns_primary or _role(service) not in {"console", "drill", "standby"}:
            yield _unprivileged(service, home)
        elif _role(service) == "console":
            yield from _pages_and_jobs(service, runtime, home)
        else:
            yield replace(service, as_root=True)


def _unprivileged(service: Service, home: Home) -> Service:
    """Root's home folder stays, because it can have the stores' keys and PostgreSQL's password."""
    rights = [READ_ALL]
    if _role(service) == "guard":
        rights.append("CAP_KILL")  # it replaces a guard that root has started
    if _role(service) in {"console", "records", "up"} and _folders_of_files(home):
        rights += ["CAP_DAC_OVERRIDE", "CAP_CHOWN", "CAP_FOWNER"]  # an undo restores files, where the unit may write
    written = map(Path.resolve, (*service.folders, *service.files, *service.may_create))
    own = [path for path in written if any(map(path.is_relative_to, (home.folder.resolve(), STATE_DIR)))]
    environment = {"HOME": str(Path("~root").expanduser()), **service.environment}
    return replace(service, capabilities=tuple(rights), owned=(*own, *service.disks), environment=environment)


def _pages_and_jobs(console: Service, runtime: Runtime, home: Home) -> Iterator[Service]:
    """The jobs write where a console of root would, and the pages' previews name those folders."""
    settings = home.settings
    folders = [guard_folder(settings), console_folder_of(settings.console, settings.folder, home.config)]
    folders += map(settings.path, filter(None, [settings.records.work_dir]))
    jobs = replace(console, name=console.name.replace("@", "-jobs@"), as_root=True, in_state_dir={}, files=())
    jobs = replace(jobs, description=f"{jobs.description}: jobs of root", may_write=(*jobs.may_write, *folders))
    root = runtime.of(jobs)
    variables = {**console.environment, ROOT_JOBS: f"/run/{jobs.name}/socket", SERVICE_STATE: str(root.state_dir)}
    if settings.drill.work_dir is None:
        variables["THREEFOLD_DRILL__WORK_DIR"] = str(root.temporary_dir)
    pages = replace(console, environment=variables, in_state_dir={}, recovers=False, mounts=False, may_create=())
    pages = replace(pages, folders=tuple(folders), files=(settings.path(settings.records.audit),))
    restored = tuple(path for path in console.may_write if path in _folders_of_files(home))
    yield _unprivileged(replace(pages, may_write=restored, socket_dirs=(Path("/tmp"),)), home)  # noqa: S108 - a copy's
    yield replace(jobs, module=_JOBS_MODULE, arguments=(runtime.user, *jobs.arguments[1:]))


def _role(service: Service) -> str:
    return service.name.removeprefix("threefold-").partition("@")[0]


def _folders_of_files(home: Home) -> list[Path]:
    return [home.settings.path(Path(files.path)).resolve() for files in home.settings.files if not files.is_bucket]
