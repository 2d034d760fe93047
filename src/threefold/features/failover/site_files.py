"""Builds a site's copies of the application's files, and what starts its files agents after a switch."""

from __future__ import annotations

import socket
from functools import partial
from pathlib import Path

from threefold.features.failover.switching.files_agents import FilesAgents
from threefold.features.failover.switching.site_files import SiteFiles, SiteSet
from threefold.features.standby.files_copy import FilesCopy
from threefold.features.standby.files_place import CopyPlace
from threefold.kernel.errors import BadInput
from threefold.kernel.output.progress import Progress
from threefold.kernel.process.child_process import python_command
from threefold.kernel.report import Report
from threefold.protect.files.sources.source import excluding
from threefold.protect.files.wiring.agent_wiring import set_stores
from threefold.protect.files.wiring.files_secrets import all_excluded
from threefold.protect.leader.agent_process import AgentProgram
from threefold.protect.reports.files_beacon import find_agent
from threefold.recover.files.files_moment import newest_moment
from threefold.recover.plan.log import open_log_quickly
from threefold.settings.components import Components
from threefold.settings.file_paths import files_folder, moving_standbys, path_at
from threefold.settings.master_keys import keyring_from, opener_of_environment
from threefold.settings.sections.files import FileSet
from threefold.settings.sections.sections import Settings, Site
from threefold.storage.files.choice import Moment


def site_files_of(parts: Components, site: Site, progress: Progress, report: Report, config: Path) -> SiteFiles | None:
    """Build the part of a site's agent that handles the application's files; None without [[files]].

    ``config`` is the settings file. Raises BadInput.
    """
    settings = parts.settings
    if not settings.files:
        return None
    sets = [
        SiteSet(
            each.name,
            path_at(settings, site, each),
            each.standby,
            _copy_of(parts, site, each, progress, report) if each.is_copied else None,
        )
        for each in settings.files
    ]
    names = moving_standbys(settings.files) if _keys_need_no_person(settings) else []
    agents = FilesAgents({name: _program(site, name, config) for name in names}, parts.clock, report)
    beacon = partial(find_agent, parts.stores, parts.keyring)
    return SiteFiles(sets, agents, beacon, parts.clock, waited=settings.files_standbys, host=socket.gethostname())


def _copy_of(parts: Components, site: Site, files: FileSet, progress: Progress, report: Report) -> FilesCopy:
    async def newest() -> Moment:
        return newest_moment((await open_log_quickly(parts.stores, parts.keyring, parts.clock, progress.note)).extent)

    path = Path(path_at(parts.settings, site, files))
    excluded = excluding(all_excluded(parts.settings, files, path))
    refusal, neighbour = _conflict(parts.settings, site, files), _neighbour(parts.settings, site, files)
    place = CopyPlace(path, files_folder(site), excluded, refusal, files.follow, neighbour)
    return FilesCopy(set_stores(parts, files.name, progress.note), place, newest, progress, report)


def _conflict(settings: Settings, site: Site, files: FileSet) -> BadInput | None:
    """Why a copy at the set's path would change other files."""
    path = path_at(settings, site, files)
    if any(each != files and path_at(settings, site, each) == path for each in settings.files):
        return BadInput(f"another set also has the path {path} at {site.name}", hint="give each set its own path")
    if inner := _in_use_below(settings, site, files):
        return BadInput(
            f"{path} contains {inner}, which a copy must not change", hint=f"add it to `exclude` of {files.name}"
        )
    if files.recovery_path and _neighbour(settings, site, files) == Path(path):
        return BadInput(
            f"both sites are on one host and have the path {path}",
            hint='name another recovery_path in [[files]], or set on_failover = "shared"',
        )
    return None


def _neighbour(settings: Settings, site: Site, files: FileSet) -> Path | None:
    """The set's path at the other site, if both sites are on one host."""
    other = next(each for each in settings.sites() if each.name != site.name)
    is_same_host = site.listen.rpartition(":")[0] == other.listen.rpartition(":")[0]
    return Path(path_at(settings, other, files)) if is_same_host else None


def _in_use_below(settings: Settings, site: Site, files: FileSet) -> Path | None:
    """The site's own folders, and the shared sets, which the application uses while another site is active."""
    root, excluded = Path(path_at(settings, site, files)).resolve(), excluding(files.exclude)
    shared = [each for each in settings.files if each.on_failover == "shared" and not each.is_bucket]
    live = [Path(path_at(settings, site, each)) for each in shared]
    paths = (each.resolve() for each in (site.data_dir, files_folder(site), *live) if each)
    below = (each for each in paths if each.is_relative_to(root))
    return next((each for each in below if not excluded(bytes(each.relative_to(root)))), None)


def _keys_need_no_person(settings: Settings) -> bool:
    """Whether another process can get the keys. `failover --here` may have asked for the passphrase."""
    try:
        keyring_from(settings)
    except BadInput:
        return opener_of_environment() is not None
    return True


def _program(site: Site, standby: str, config: Path) -> AgentProgram:
    options = ("--site", site.name, "--standby", standby, "--config", str(config.resolve()))
    folder = files_folder(site)
    command = python_command("threefold", "files", "run", *options)
    return AgentProgram(command, folder / f"{standby}.lock", folder / f"{standby}.log")
