"""Builds the files agent from the settings: each set's source and access to the stores, and the primary to follow."""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from math import inf
from pathlib import Path
from typing import Final

from threefold.kernel.clock import SystemClock
from threefold.kernel.disk.variables_file import refresh_variables
from threefold.kernel.errors import BadInput, Refused, ThreefoldError
from threefold.kernel.report import log_event
from threefold.postgres.replication.connection import ReplicationLink
from threefold.protect.components import Components, check_membership, conninfo_of, journal_of, site_of
from threefold.protect.files.restoring.hold import check_hold, hold_file_of
from threefold.protect.files.rows.lacking_files import lacking_file
from threefold.protect.files.sources.bucket_source import BucketSource
from threefold.protect.files.sources.folder_source import FolderSource
from threefold.protect.files.storing.files_agent import Agent, Where
from threefold.protect.files.watching.observer import ProtectedSet
from threefold.protect.files.wiring.files_rows import row_source
from threefold.protect.files.wiring.files_secrets import KnownStoreKeys, all_excluded, withheld
from threefold.protect.files.wiring.single_files_copy import copy_files_while_single
from threefold.protect.guard.guard_wiring import dsn_outside_switch
from threefold.protect.primary.active_site import RESERVE_SESSION
from threefold.protect.sites.files_site_rule import why_idle
from threefold.settings.file_paths import path_at
from threefold.settings.no_credentials import key_variables
from threefold.settings.opened_stores import store_configs
from threefold.settings.price_table import terms_of
from threefold.settings.sections.files_section import FileSet
from threefold.settings.sections.sections import Settings, Site
from threefold.storage.files.set_stores import SetStores
from threefold.storage.stores.address import StoreConfig, shares_objects
from threefold.storage.terms import is_frugal, may_lag

_RETRIES: Final = 3

_IDLE_PAUSE_S: Final = 5.0  # each read of the journal costs requests


def set_stores(parts: Components, name: str, note: Callable[[str], None] = lambda _: None) -> SetStores:
    members = partial(check_membership, parts)
    terms = terms_of(parts.settings)
    prompt = [store for store in terms if not may_lag(store, terms)]
    return SetStores(parts.stores, parts.keyring, parts.clock, name, note=note, still_members=members, prompt=prompt)


def sets_of_agent(settings: Settings, standby: str | None) -> list[FileSet]:
    """The sets with this standby name; without one, those of the only agent. Raises BadInput."""
    names = sorted({each.standby for each in settings.files})
    if not names:
        raise BadInput(
            "the settings have no [[files]]", hint="add a table with name and path: docs/howto/protect-files.md"
        )
    if standby not in names and (standby is not None or len(names) > 1):
        problem = (
            f"no [[files]] table has the standby name {standby}" if standby else "the sets belong to several agents"
        )
        raise BadInput(problem, hint=f"give --standby with one of: {', '.join(names)}")
    return [each for each in settings.files if each.standby == (standby or names[0])]


def agent_of(parts: Components, standby: str | None, *, site: str | None = None, store_all: bool = False) -> Agent:
    """Build the files agent that protects the sets with this standby name.

    ``site`` is the site whose files this host has; by default the first. Raises BadInput.
    """
    settings = parts.settings
    sets = sets_of_agent(settings, standby)
    here = site_of(settings, site or settings.sites()[0].name)
    where = primary_finder(parts, sets, here, named=site is not None)
    roots = {each.name: Path(path_at(settings, here, each)) for each in sets}
    protected = [_protected(parts, each, roots, store_all=store_all) for each in sets]
    protected = [
        replace(
            one,
            heals=True,
            rows=row_source(each, settings),
            lacking=lacking_file(settings.folder, settings.system.name, each.name) if each.references else None,
        )
        for one, each in zip(protected, sets, strict=True)
    ]
    frugal = is_frugal(terms_of(settings), is_async=settings.system.durability == "async")
    where = partial(_unless_held, where, parts, protected)
    return Agent(sets[0].standby, protected, where, is_frugal=frugal, generation=parts.membership.generation)


async def keep_single_copies(parts: Components, standby: str | None, site: str | None) -> None:
    """Store the sets of this agent while only one store answers. The arguments are those of `agent_of`."""
    settings = parts.settings
    sets = sets_of_agent(settings, standby)
    here = site_of(settings, site or settings.sites()[0].name)
    roots = {files.name: Path(path_at(settings, here, files)) for files in sets}
    stays = any(files.on_failover == "stay" for files in sets)

    def build() -> list[ProtectedSet]:
        return [_protected(parts, files, roots, store_all=False) for files in sets]

    await copy_files_while_single(parts, None if stays else here.name, build)


async def _unless_held(where: Where, parts: Components, sets: Sequence[ProtectedSet]) -> str | None:
    """Return the primary's dsn from ``where``, once the files agent may work for that primary.

    Raises Refused while a set's path lacks the recovered files of this primary (protect/files/restoring/hold.py).
    """
    dsn = await where()
    settings = parts.settings
    paths = {hold_file_of(settings, each.name): Path(each.location) for each in sets}
    if dsn is None or not any(map(os.path.lexists, paths)):
        return dsn
    connecting = ReplicationLink.connect(
        dsn, application_name="threefold hold", clock=parts.clock, displaces=RESERVE_SESSION
    )
    async with await connecting as link:
        timeline = (await link.identify()).timeline
    refusals = []
    for file, path in paths.items():
        try:
            await asyncio.to_thread(check_hold, file, path, timeline)
        except Refused as error:
            refusals.append(error)
    if refusals:
        raise Refused("; ".join(each.message for each in refusals), hint="; ".join(each.hint for each in refusals))
    return dsn


def _protected(parts: Components, each: FileSet, roots: Mapping[str, Path], *, store_all: bool) -> ProtectedSet:
    """Build one set. ``roots``: the path of each set of its agent."""
    stores = set_stores(parts, each.name, lambda text: log_event(text, level="warning", set=each.name))
    scan_s = each.scan.total_seconds()
    accept = parts.settings.system.accept
    root = roots[each.name]
    if each.is_bucket:
        return ProtectedSet(
            stores=stores,
            source=open_bucket(parts.settings, each),
            location=each.path,
            waits=False,
            scan_s=scan_s,
            store_all=store_all,
            accept=accept,
        )
    settings = parts.settings
    secret = withheld(parts.settings, each, root)
    if present := [path for path in secret if os.path.lexists(root / path)]:
        log_event("left out, because no store may have a store's key", set=each.name, paths=", ".join(present))
    exclude = all_excluded(settings, each, root)
    keys = KnownStoreKeys(settings, SystemClock())
    others = [path for name, path in roots.items() if name != each.name]
    folder = FolderSource(
        root, exclude, withheld=secret, store_keys=keys, owners=each.owners, follow=each.follow, others=others
    )
    return ProtectedSet(
        stores=stores,
        source=folder,
        location=str(root),
        waits=each.wait,
        scan_s=scan_s,
        store_all=store_all,
        gate=parts.registry.gate,
        max_wait_s=inf if settings.system.max_wait is None else settings.system.max_wait.total_seconds(),
        accept=accept,
    )


def open_bucket(settings: Settings, files: FileSet) -> BucketSource:
    """Does not connect. Raises BadInput."""
    config = _read_config(settings, files)
    try:
        bucket = BucketSource(config, files.exclude, partial(_read_config, settings, files))
    except BadInput as error:
        raise BadInput(f"invalid bucket in [[files]]: {error.message}", hint=error.hint) from None
    for store in store_configs(settings):
        if shares_objects(config, store):
            raise BadInput(
                f"the set {files.name} overlaps store {store.name}, so the agent would store its own copies",
                hint="name only the application's prefix in `path`, or give the store another bucket",
            )
    return bucket


def _read_config(settings: Settings, files: FileSet) -> StoreConfig:
    """Read the bucket's present key, and return its configuration. Raises BadInput, Refused."""
    with suppress(ThreefoldError):  # the variables keep their values
        refresh_variables(key_variables(files.path, files.access_key_id, files.secret_access_key))
    return StoreConfig(
        name=files.name,
        url=files.path,
        endpoint=files.endpoint,
        access_key_id=settings.secret(files.access_key_id) if files.access_key_id else None,
        secret_access_key=settings.secret(files.secret_access_key) if files.secret_access_key else None,
        region=files.region,
        ca_file=settings.path(files.ca_file) if files.ca_file else None,
        allow_http=files.allow_http,
        retries=_RETRIES,
    )


def primary_finder(parts: Components, sets: Sequence[FileSet], site: Site, *, named: bool) -> Where:
    """Build the function that gives a files agent the active primary's dsn, or None while it has to be idle.

    ``site`` is the site whose files the agent has. ``named`` says that it was given with --site.
    """
    settings = parts.settings
    journal = journal_of(parts)
    logged = ""
    dsns = {each.name: each.dsn for each in settings.sites()}
    names = [each.name for each in sets]
    stays = any(each.on_failover == "stay" for each in sets)
    host = None if named else socket.gethostname()

    async def where() -> str | None:
        nonlocal logged
        switches = await journal.read()
        active = switches.active(journal.primary_site)
        own_dsn = dsn_outside_switch(settings, active.made_active, active.site)
        why = ""
        if not (stays or own_dsn):  # at its own primary, the agent stores nothing unless that is production
            why = why_idle(switches, first_site=journal.primary_site, site=site.name, sets=names, host=host)
        if why and why != logged:
            log_event(why)
        logged = why
        if why:
            await parts.clock.sleep(0 if active.under_way else _IDLE_PAUSE_S)
            return None
        await parts.registry.require_files()
        # A site knows its own address best; other sites use the one that its switch has recorded.
        dsn = site.dsn if active.site == site.name else active.dsn
        return conninfo_of(settings, own_dsn or dsn or dsns[active.site])

    return where
