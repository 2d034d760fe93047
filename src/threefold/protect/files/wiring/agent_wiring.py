"""Builds the files agent, and each set's access to the stores."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

from threefold.features.cost.price_table import terms_of
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import BadInput, Refused
from threefold.kernel.report import log_event
from threefold.postgres.replication.connection import ReplicationLink
from threefold.protect.files.restoring.hold import check_hold, hold_file
from threefold.protect.files.sources.folder import Folder
from threefold.protect.files.storing.agent import Agent, Where
from threefold.protect.files.watching.observer import ProtectedSet
from threefold.protect.files.wiring.files_bucket import open_bucket
from threefold.protect.files.wiring.files_primary import primary_finder
from threefold.protect.files.wiring.files_rows import row_source
from threefold.protect.files.wiring.files_secrets import KnownStoreKeys, all_excluded, withheld
from threefold.settings.components import Components, check_membership, site_of
from threefold.settings.file_paths import path_at
from threefold.settings.sections.files import FileSet
from threefold.settings.sections.sections import Settings
from threefold.storage.files.set_stores import SetStores
from threefold.storage.terms import is_frugal, may_lag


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
        replace(one, heals=True, rows=row_source(each, settings)) for one, each in zip(protected, sets, strict=True)
    ]
    frugal = is_frugal(terms_of(settings), is_async=settings.system.durability == "async")
    return Agent(sets[0].standby, protected, partial(_unless_held, where, parts, protected), is_frugal=frugal)


async def _unless_held(where: Where, parts: Components, sets: Sequence[ProtectedSet]) -> str | None:
    """Return the primary's dsn from ``where``, once the files agent may work for that primary.

    Raises Refused while a set's path lacks the recovered files of this primary (protect/files/restoring/hold.py).
    """
    dsn, settings = await where(), parts.settings
    paths = {hold_file(settings.folder, settings.system.name, each.name): Path(each.location) for each in sets}
    if dsn is None or not any(map(os.path.lexists, paths)):
        return dsn
    async with await ReplicationLink.connect(dsn, application_name="threefold hold", clock=parts.clock) as link:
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
    scan_s, accept, root = each.scan.total_seconds(), parts.settings.system.accept, roots[each.name]
    if each.is_bucket:
        return ProtectedSet(
            stores, open_bucket(parts.settings, each), each.path, False, scan_s, store_all, accept=accept
        )
    settings, secret = parts.settings, withheld(parts.settings, each, root)
    if present := [path for path in secret if os.path.lexists(root / path)]:
        log_event("left out, because no store may have a store's key", set=each.name, paths=", ".join(present))
    exclude = all_excluded(settings, each, root)
    keys = KnownStoreKeys(settings, SystemClock())
    others = [path for name, path in roots.items() if name != each.name]
    folder = Folder(
        root, exclude, withheld=secret, store_keys=keys, owners=each.owners, follow=each.follow, others=others
    )
    return ProtectedSet(stores, folder, str(root), each.wait, scan_s, store_all, parts.registry.gate, accept)
