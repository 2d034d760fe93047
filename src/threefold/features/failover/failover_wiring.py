"""Builds the components of fail-over: a site's standby with its files, its agent, and the operations of a switch."""

from __future__ import annotations

import os
import socket
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path

from threefold.features.failover.agent_deps import AgentDeps, AgentSite
from threefold.features.failover.detection.diagnosis_rules import FailoverTimeouts
from threefold.features.failover.detection.monitor import Monitor, MonitoredSite, MonitorId
from threefold.features.failover.site_agent import SiteAgent
from threefold.features.failover.switching.site_files import FilesAgents, SiteFiles, SiteSet
from threefold.features.failover.switching.standby_manager import StandbyManager
from threefold.features.failover.switching.switch import SwitchDeps
from threefold.features.standby.files_copy import FilesCopy
from threefold.features.standby.files_place import CopyPlace
from threefold.features.standby.standby_restore import CopyDeps
from threefold.features.standby.standby_runner import StandbyPlace
from threefold.features.standby.warm_standby import Standby
from threefold.kernel.disk import file_lock
from threefold.kernel.disk.file_lock import try_lock
from threefold.kernel.errors import BadInput, Refused, Unavailable
from threefold.kernel.machine.machine_id import this_machine
from threefold.kernel.output.progress import NoProgress, Progress
from threefold.kernel.process.child_process import python_command
from threefold.kernel.report import Report
from threefold.postgres.hosts import LastPrimary
from threefold.postgres.replication.connection import ReplicationLink
from threefold.protect.components import Components, agent_lock, calm_gate, conninfo_of, journal_of
from threefold.protect.files.sources.file_source import excluding
from threefold.protect.files.wiring.agent_wiring import set_stores
from threefold.protect.files.wiring.files_secrets import all_excluded
from threefold.protect.guard.guard_wiring import guard_files
from threefold.protect.leader.agent_process import AgentProgram
from threefold.protect.leader.site_paths import data_dir_of
from threefold.protect.primary.commit_rules import wanted_standby_names
from threefold.protect.reports.files_beacon import find_agent
from threefold.protect.reports.leader_beacon import read_leader
from threefold.protect.sites.switch_journal import SwitchJournal
from threefold.protect.sites.switch_steps import Active, Switch, agent_named
from threefold.protect.snapshot.needed_log import snapshot_log
from threefold.protect.snapshot.server_configuration import record_server
from threefold.protect.snapshot.settled import until_settled
from threefold.protect.snapshot.snapshot_packer import SnapshotPace
from threefold.protect.snapshot.take_snapshot import take_snapshot
from threefold.recover.files.files_moment import newest_moment
from threefold.recover.plan.recovery_log import open_log_quickly
from threefold.settings.file_paths import files_folder, moving_standbys, path_at
from threefold.settings.master_keys import keyring_from, opener_of_environment
from threefold.settings.sections.files_section import FileSet
from threefold.settings.sections.sections import Settings, Site
from threefold.storage.files.choice import Moment
from threefold.storage.quorum.documents import StoredDocuments
from threefold.storage.quorum.entry_cache import EntryCache
from threefold.storage.vault.chunk_store import Vault
from threefold.storage.vault.server_record import DOCUMENT_KIND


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


@contextmanager
def lock_data_dir(data_dir: Path) -> Iterator[None]:
    """Hold the lock of a data folder: only one agent may manage it at a time. Raises Refused."""
    data_dir.parent.mkdir(parents=True, exist_ok=True)
    with file_lock.opened(agent_lock(data_dir), os.O_CREAT | os.O_RDWR) as lock:
        if not try_lock(lock):
            raise Refused(f"another agent already manages {data_dir}", hint="`threefold status` shows what it does")
        yield


def standby_manager_of(
    parts: Components,
    site: Site,
    progress: Progress,
    report: Report,
    *,
    rebuild: bool = False,
    accepts_loss: bool = False,
    files: SiteFiles | None = None,
) -> StandbyManager:
    """What restores that site's standby and keeps it up to date. Raises BadInput."""
    host, _, port = site.listen.rpartition(":")
    cache = EntryCache()
    data_dir, login = data_dir_of(parts.settings, site), conninfo_of(parts.settings, parts.settings.system.dsn)
    open_log = partial(open_log_quickly, cache=cache)
    deps = CopyDeps(parts.stores, parts.keyring, parts.clock, progress, parts.binaries, open_log)
    deps = replace(deps, accepts_loss=accepts_loss, had_period=bool(guard_files(parts.settings).periods()))
    names = wanted_standby_names(files.own_waited if files else ())
    standby = Standby(StandbyPlace(site.name, data_dir, host, int(port), login, standby_names=names), deps)
    settings = StoredDocuments(parts.stores, parts.keyring, parts.clock, DOCUMENT_KIND)
    return StandbyManager(standby, parts.clock, report, rebuild=rebuild, cache=cache, files=files, settings=settings)


def switch_operations(
    parts: Components,
    site: Site,
    standby_manager: StandbyManager,
    journal: SwitchJournal,
    progress: Progress,
    report: Report,
    *,
    on_step: Callable[[Switch], None] = lambda _: None,
) -> SwitchDeps:
    """The operations of a switch to that site. ``on_step`` is called after every step."""
    dsn = conninfo_of(parts.settings, site.dsn)

    async def snapshot() -> str:
        limits = parts.settings.snapshot
        async with (
            await ReplicationLink.connect(dsn, application_name="threefold snapshot") as link,
            SnapshotPace(parts.clock, limits.rate, limits.read_rate).commits_first(
                enabled=limits.commits_first
            ) as pace,
        ):
            identity, leader = await link.identify(), await read_leader(parts.stores, parts.keyring)
            taken = await take_snapshot(
                link,
                Vault(parts.stores, parts.keyring, parts.clock, note=progress.note),
                settled=partial(until_settled, parts.stores, parts.keyring, parts.clock, identity, before=leader),
                needed_log=partial(snapshot_log, parts.stores, parts.keyring, parts.clock),
                clock=parts.clock,
                progress=progress,
                server=partial(record_server, link.dsn),
                dsn=link.dsn,
                allow_damaged_pages=True,  # the switch cannot end without a snapshot; `status` reports the pages
                pace=pace,
            )
        return taken.summary.id

    return SwitchDeps(
        stores=parts.stores,
        keyring=parts.keyring,
        clock=parts.clock,
        report=report,
        journal=journal,
        site=site.name,
        dsn=site.dsn,
        data_dir=data_dir_of(parts.settings, site),
        strict=parts.settings.failover.strict,
        ready=standby_manager.ready,
        surplus=standby_manager.surplus,
        promoted=standby_manager.promoted,
        snapshot=snapshot,
        cache=standby_manager.cache,
        files=standby_manager.files,
        on_step=on_step,
    )


async def agent_of(
    parts: Components,
    site: Site,
    config: Path,
    report: Report,
    *,
    rebuild: bool,
    goes_on: bool = False,
    accepts_loss: bool = False,
) -> SiteAgent:
    """The agent of that site. ``config``: the file of the settings. ``goes_on``: see `SiteAgent`."""
    settings, progress = parts.settings, NoProgress()
    files = site_files_of(parts, site, progress, report, config)
    journal = journal_of(parts, by=agent_named(site.name))
    standby_manager = standby_manager_of(
        parts, site, progress, report, rebuild=rebuild, accepts_loss=accepts_loss, files=files
    )
    dsns = {each.name: each.dsn for each in settings.sites()}
    try:
        active = await journal.active()
    except Unavailable:
        active = None
    if active is not None and active.dsn:
        dsns[active.site] = active.dsn

    upstream = LastPrimary()

    def hosts_of(active: Active) -> str:
        dsn = active.dsn or dsns.get(active.site)
        return conninfo_of(settings, dsn) if dsn else ""

    def follow(active: Active) -> str | None:
        dsn = hosts_of(active)
        return upstream.of(dsn) if dsn else None

    targets = tuple(
        MonitoredSite(name, conninfo_of(settings, dsn), site.data_dir if name == site.name else None)
        for name, dsn in dsns.items()
    )
    vantage = MonitorId(f"agent-{site.name}", site.name, parts.clock.new_id())
    limits = settings.failover
    return SiteAgent(
        AgentDeps(
            place=AgentSite(site.name, site.dsn, socket.gethostname(), this_machine()),
            stores=parts.stores,
            keyring=parts.keyring,
            clock=parts.clock,
            report=report,
            journal=journal,
            standby_manager=standby_manager,
            watch=Monitor(vantage, targets, parts.stores, parts.keyring, parts.clock, gate=calm_gate(parts)),
            timeouts=FailoverTimeouts(
                limits.stall.total_seconds(), limits.process_gone.total_seconds(), limits.site_gone.total_seconds()
            ),
            policy=limits.policy,
            hands=switch_operations(parts, site, standby_manager, journal, progress, report),
            others=tuple(name for name in dsns if name != site.name),
            follow=follow,
            hosts_of=hosts_of,
        ),
        goes_on=goes_on,
    )
