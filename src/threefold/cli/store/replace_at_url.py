"""`threefold store replace S2 URL`: takes a replacement from the question for the key to the new recovery file.

1. It tests the new store, and writes its key and its table, with ``replaces``.
2. The running processes reload the settings (cli/shared/store_reload.py), and the DRaaS server makes the replacement.
3. It removes the old store and its key, and writes the sheet and the recovery file.

The settings and the log show which step is due, so the command can be killed and repeated at any point. It does not
contact the old store, which is often dead, and whose server may limit logins. The exception is a new store at the same
address: if the old login works there, the DRaaS server would fill that folder under both names. So the old store is
filled instead, and keeps its name.
"""

from __future__ import annotations

import asyncio
import os
import pwd
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import replace as changed
from pathlib import Path
from typing import Final

from rich.markup import escape

from threefold.cli.init.prompts import dialogue_of_process
from threefold.cli.shared.common import execute
from threefold.cli.shared.keep_safe import renew_sheet_and_file
from threefold.cli.store import served_store
from threefold.cli.store.options import ReplaceOptions
from threefold.cli.store.replace import (
    LeaderPulse,
    finishing_command,
    replace_as_configured,
    stored_bytes,
    until_replaced,
)
from threefold.health.checks.site_stores import site_finding
from threefold.host.init.for_database.sftp import names_sftp
from threefold.host.init.new_store import NewStore, is_address_of, next_name, read_new_store
from threefold.host.init.settings_change import (
    change_settings,
    finish_replacement,
    store_secret,
    with_successor,
)
from threefold.host.systemd.account import check_reads, find_account
from threefold.host.systemd.unit_folder import SYSTEM_UNITS, installed_units
from threefold.host.up.supervised_child import accepts_connections
from threefold.kernel.disk.atomic_file import Owner, owner_of
from threefold.kernel.errors import BadInput, Refused, ThreefoldError, Unavailable
from threefold.kernel.output.remedy import Command
from threefold.kernel.output.words import duration, size, together
from threefold.kernel.parsing import text_file
from threefold.kernel.parsing.toml_text import parse_toml
from threefold.protect.components import Components
from threefold.protect.guard.guard_wiring import refuse_on_copy
from threefold.protect.leader.store_replacement import HAS_LOG_HINT, membership_in_log
from threefold.protect.reports.files_beacon import AgentStatus, find_agent
from threefold.protect.reports.leader_beacon import SILENCE_S
from threefold.protect.reports.wake_up import current_leader
from threefold.settings.deployment_reader import deployment_of
from threefold.settings.home import Home
from threefold.settings.no_credentials import how_to_give, lacks_credentials, replace_command
from threefold.settings.opened_stores import config_of, config_without_login, named_stores, open_configured
from threefold.settings.replacement_mark import request_replacement
from threefold.settings.sections.sections import Settings, load, load_tables
from threefold.settings.sections.store_section import Store
from threefold.settings.store_markers import declare_empty
from threefold.storage.quorum.membership import ConfiguredStores, Membership
from threefold.storage.quorum.object_keys import FORMAT
from threefold.storage.stores.address import StoreConfig, shares_objects
from threefold.storage.stores.open_store import await_turns, driver_of, open_store
from threefold.storage.stores.probe import probe
from threefold.storage.stores.sftp.host_keys import fingerprints_of
from threefold.storage.stores.store import ObjectStore, Unknown, Unmarked

_POLL_S: Final = 2.0
_RESTART_POLL_S: Final = 0.5
_RESTART_S: Final = 30.0


def replace(given: ReplaceOptions) -> None:
    refuse_on_copy(given.settings, "store replace")
    if given.url is None:
        replace_as_configured(given)
    elif given.abandon:
        raise BadInput("--abandon takes no URL", hint=f"run: threefold store replace {given.store} --abandon")
    else:
        _Replacement(given, given.url).run()


class _Replacement:
    """One run of the command. ``_settings`` follows the file, and ``given.settings`` has the stores to open."""

    def __init__(self, given: ReplaceOptions, url: str) -> None:
        self._given = given
        self._url = url
        self._output = given.output
        self._config = given.config
        self._old = given.store
        self._settings = self._first_settings = given.settings

    @property
    def _home(self) -> Home:
        return Home(self._settings.folder, self._settings)

    def _table(self, name: str) -> Store | None:
        return next((each for each in self._settings.store if each.name == name), None)

    def run(self) -> None:
        """Ask what is needed, and then do the rest in one event loop, so that each server sees one login."""
        named = named_stores(self._settings)
        if named.joining and named.leaving != self._old:
            raise Refused(
                f"{named.leaving} is being replaced by {named.joining}; only one replacement is possible at a time",
                hint=f"finish that one first: {finishing_command(self._settings)}",
            )
        is_done = not named.joining and self._old not in named.stores
        candidates = [each for each in self._settings.store if each.replaces or is_done]
        known = next((each for each in candidates if is_address_of(each, self._url)), None)
        if is_done and known is None:
            raise self._not_found()
        if known:
            execute(self._complete(known.name), self._output)
            return
        served_store.refuse_unless_possible(self._home, is_folder=not ("://" in self._url or names_sftp(self._url)))
        name = next_name(named.stores)
        new = read_new_store(self._settings, self._old, name, self._url, dialogue_of_process())
        execute(self._begin(new), self._output)

    def _not_found(self) -> BadInput:
        names = together([each.name for each in self._settings.store])
        return BadInput(f"store not found: {self._old}", hint=f"the stores are {names}")

    def _open_without(self, *names: str) -> None:
        kept = tuple(each for each in self._settings.store if each.name not in names)
        self._given.settings = self._settings.model_copy(update={"store": kept})

    async def _begin(self, new: NewStore) -> None:
        """Test the new store, add it to the settings, and complete the replacement."""
        earlier = named_stores(self._settings).joining  # a successor at another address, which may still be filled
        self._open_without(self._old, earlier)
        async with self._given.open("look", two_suffice=True) as parts:
            name = self._name_for(await self._membership(parts))
            is_in_place = self._has_old_address(new)
            if is_in_place and await self._old_login_works(new):
                await self._refill(parts)
                return
            table, secrets = new.written(self._config, self._settings, name, self._old)
            text = with_successor(self._config, self._settings, table, keeps_old=not is_in_place)
            self._check_settings(load_tables(self._config, parse_toml(text, str(self._config))), new)
            is_tested = not new.store.is_served_here and await self._test(
                parts, changed(new.config(self._settings), name=name), is_in_place=is_in_place
            )
            if self._given.dry_run:
                await self._report_dry_run(parts, name, is_tested=is_tested)
                return
            if earlier and self._name_for(await self._membership(parts)) != name:  # the test has taken seconds
                raise self._too_late(earlier)
        before = text_file.read_text(self._config)
        for path, secret in secrets.items():
            store_secret(self._config, path, secret, self._owner())
        request_replacement(self._settings, name)  # first, so that a killed command leaves nothing half begun
        change_settings(self._config, text, {})
        self._settings = load(self._config)
        self._output.note(f"{name} is in the settings. If this command is interrupted, run it again.")
        try:
            await self._complete(name)
        except Refused:
            if earlier not in {"", name}:
                await self._undo_if_joined(earlier, name, before)
            raise

    async def _undo_if_joined(self, earlier: str, name: str, text: str) -> None:
        """Restore the settings' ``text`` if the ``earlier`` successor has joined before the reload. Raises Refused."""
        self._open_without(self._old, name)
        async with self._given.open("look", two_suffice=True) as parts:
            if (await self._membership(parts)).joining != earlier:
                return
        change_settings(self._config, text, {})
        self._settings = load(self._config)
        raise self._too_late(earlier)

    async def _membership(self, parts: Components) -> Membership:
        """Read the membership from the two stores that stay. Raises Unavailable unless both answer."""
        try:
            return await membership_in_log(parts.stores, parts.keyring, parts.clock, parts.membership)
        except Unavailable as error:
            both = together(list(parts.stores))
            raise Unavailable(f"replacing {self._old} needs {both}: {error.message}", hint=error.hint) from None

    def _name_for(self, now: Membership) -> str:
        """Choose the new store's name. Raises Refused if an earlier successor has become a member.

        The name is a fresh one, because an earlier successor can join at any moment, and then needs its key. Only
        during the switch does the log prescribe the name.
        """
        named = named_stores(self._settings)
        if named.joining in now.stores:
            raise self._too_late(named.joining)
        return (
            named.joining if now.is_joint and now.joining == named.joining else next_name([*named.stores, now.leaving])
        )

    def _too_late(self, earlier: str) -> Refused:
        return Refused(
            f"{earlier} has already taken the place of {self._old}",
            hint=f"first run `{finishing_command(self._settings)}`, and then `{replace_command(earlier)}`",
        )

    def _has_old_address(self, new: NewStore) -> bool:
        """Decide whether the new store is at the old one's address. Raises BadInput for that of another store."""
        shared = [each.name for each in self._settings.store if not each.replaces and self._shares_place(each, new)]
        if others := [name for name in shared if name != self._old]:
            raise BadInput(
                f"the new store has the location of {others[0]}, which would hold both copies",
                hint="give each store its own bucket or folder, preferably on another server",
            )
        if shared and new.store.is_served_here:  # its running server would serve the new data under the old name
            up = Command("up", str(self._home.folder), "--new-store", self._old)
            raise BadInput(
                f"this is the folder of {self._old}", hint=f"to fill it again, stop Threefold, and run `{up}`"
            )
        return bool(shared)

    def _shares_place(self, store: Store, new: NewStore) -> bool:
        if new.store.is_served_here:
            return store.is_served_here and self._home.disk(store) == new.store.folder
        config = config_without_login(store, self._settings.system.name)
        with suppress(ThreefoldError):  # at Azure, the key's id is a part of the location
            config = config_of(self._settings, store)
        return shares_objects(config, new.config(self._settings))

    async def _old_login_works(self, new: NewStore) -> bool:
        """Decide whether the old table still reaches the address. Raises Refused if the log is there."""
        old = self._table(self._old)
        if old is None or old.is_served_here or fingerprints_of(old.host_key) != fingerprints_of(new.store.host_key):
            return False
        async with _closing(open_configured(self._settings, config_of(self._settings, old))) as client:
            answer = await client.read(FORMAT)
        if isinstance(answer, bytes):
            raise Refused(f"{old.name} is at this address, and has its data", hint="name the new store's address")
        return isinstance(answer, Unmarked) or not isinstance(answer, Unknown)

    async def _refill(self, parts: Components) -> None:
        """Have the old store filled again, which has lost its data, but not its address and its key."""
        (old,) = (each for each in self._settings.store if each.name == self._old)
        if named_stores(self._settings).joining:
            raise Refused(f"this is the address of {old.name}, which is being replaced", hint="name another address")
        if self._given.dry_run:
            self._output.report(
                {"stage": "planned", "leaving": old.name, "joining": old.name},
                f"{old.name} is empty, and its key still works. It would only be filled again. Nothing was changed.",
            )
            return
        if old.kind.needs_marker:
            await declare_empty(self._settings, old.name)
        self._output.note(f"{old.name} is empty, and its key still works: waiting until the running Threefold fills it")
        async with _closing(open_configured(self._settings, config_of(self._settings, old))) as client:
            pulse = LeaderPulse(parts)
            while not isinstance(await client.read(FORMAT), bytes):
                await pulse.read()
                if pulse.silent_s > SILENCE_S:
                    raise Unavailable(
                        f"{old.name} is not filled yet, because Threefold is not running",
                        hint=f"start it: it then fills {old.name} by itself",
                    )
                await parts.clock.sleep(_POLL_S)
        self._output.report(
            {"stage": "refilled", "stores": [each.name for each in self._settings.store]},
            f"[green]{old.name} is filled again.[/] The settings, the sheet and the recovery file stay valid.",
        )

    def _check_settings(self, after: Settings, new: NewStore) -> None:
        """Warn of a store at the site. Raises BadInput if the services could not read a file that the URL names."""
        if (at_site := site_finding(after)) and at_site.is_fault:
            self._output.warn(escape(f"after this replacement, {at_site.text}\nhint: {at_site.remedy}"))
        files = [Path(each.removeprefix("file:")) for key, each in new.store.references.items() if key not in new.login]
        owner = self._owner()
        with suppress(KeyError):  # a user without a name
            if owner and os.geteuid() == 0 and (account := find_account(pwd.getpwuid(owner.uid).pw_name)):
                check_reads([*files, *filter(None, [new.store.ca_file])], account)

    def _owner(self) -> Owner | None:
        """Return the user of the services, or else the owner of the master key: the settings can belong to root."""
        for unit in installed_units(SYSTEM_UNITS):
            is_ours = unit.config is not None and unit.config.resolve() == self._config.resolve()
            if is_ours and unit.folder_user != "root" and (user := find_account(unit.user)):
                return Owner(user.uid, user.gid)
        kind, _, master = self._settings.keys.master.partition(":")
        return owner_of(self._settings.path(Path(master))) if kind == "file" else None

    async def _test(self, parts: Components, config: StoreConfig, *, is_in_place: bool) -> bool:
        """Raise Refused unless the store is empty and passes the probe.

        Returns whether it was probed: a dry run creates no folder on a server.
        """
        await await_turns([config])
        async with _closing(open_store(config)) as client:
            found = await client.read(FORMAT)
            if isinstance(found, bytes):
                raise Refused("the new store already holds a log", hint=self._hint_for_log(is_in_place=is_in_place))
            if isinstance(found, Unknown) and not isinstance(found, Unmarked):
                raise Refused(f"nothing was changed, because {found.reason}", hint=found.hint or "check its address")
            if isinstance(found, Unmarked):
                if self._given.dry_run:
                    return False
                await driver_of(config.kind).declare_empty(config)
            probed = await probe(client, parts.clock)
        if fault := next((each for each in probed.findings if each.is_fault), None):
            raise Refused(f"the new store cannot be used: {probed.refusal}", hint=fault.remedy)
        return True

    def _hint_for_log(self, *, is_in_place: bool) -> str:
        old = self._table(self._old)
        if old is None or not is_in_place:
            return HAS_LOG_HINT
        if lacks_credentials(self._settings, old):
            return f"{old.name} has kept its data, and needs only its key: {how_to_give(self._settings, old)}"
        return f"{old.name} has kept its data: correct its key or host_key in {self._config}"

    async def _report_dry_run(self, parts: Components, name: str, *, is_tested: bool) -> None:
        total, _ = await stored_bytes(parts, ConfiguredStores(tuple(parts.stores), self._old, name))
        self._output.report(
            {"stage": "planned", "leaving": self._old, "joining": name, "bytes": total, "bytes_left": total},
            "The new store is usable and empty." if is_tested else "A dry run does not test writing to the new store.",
            f"It would get {size(total)}, and replace {self._old} as {name}. Nothing was changed.",
        )

    async def _complete(self, name: str) -> None:
        """Wait until the store ``name`` has replaced the old one, and then remove that."""
        self._open_without(self._old)
        (new,) = (each for each in self._settings.store if each.name == name)
        async with self._given.open("look" if self._given.dry_run else "store") as parts:
            now = parts.membership
            if not new.replaces and (now.leaving, now.joining) != (self._old, name):
                raise self._not_found()
            if self._given.dry_run:
                planned = {"stage": "begun", "leaving": self._old, "joining": name}
                self._output.report(planned, f"This would finish replacing {self._old} by {name}. Nothing was changed.")
                return
            began = parts.clock.monotonic()
            leader = None
            if new.replaces:
                now = await self._until_replaced(parts, new)
                leader = await current_leader(parts.all_stores, parts.keyring, parts.clock)
            finish_replacement(self._config, self._first_settings, self._old, name)
            if (earlier := named_stores(self._first_settings).joining) not in {"", name}:
                finish_replacement(self._config, self._first_settings, earlier, name)
            seconds = parts.clock.monotonic() - began
        if any(each.name == self._old and each.is_served_here for each in self._first_settings.store):
            advice = served_store.serving_advice(self._home)
            self._output.note(f"To end the storage server of {self._old}, {advice}.")
        self._given.settings = load(self._config)
        async with self._given.open("keys") as parts:
            written = await renew_sheet_and_file(parts, self._config, self._output)
            if leader and not await _saves_go_on(parts, now, leader.epoch):
                self._output.warn("Threefold has not yet reported that it uses the new stores\nhint: threefold status")
        facts = {"stage": "replaced", "stores": list(now.stores), "generation": now.generation}
        self._output.report(
            facts | {"seconds": round(seconds, 1), "sheet": written.sheet, "recovery_file": written.file},
            f"[green]{name} has replaced {self._old}[/] (waited {duration(seconds)}). "
            f"The stores are now {together(list(now.stores))}. You may delete the data of {self._old}.",
            "",
            *written.lines,
        )

    async def _until_replaced(self, parts: Components, new: Store) -> Membership:
        is_new_folder = new.is_served_here and new.name not in parts.membership.stores
        if is_new_folder and not accepts_connections(self._home.address(new))():
            await asyncio.to_thread(served_store.create_folder, self._home, new, self._owner())
            advice = served_store.serving_advice(self._home)
            self._output.note(f"{new.name} needs its storage server: {advice}. This command waits for that.")
        now = await until_replaced(parts, named_stores(parts.settings), self._output)
        # During the switch, its address can have changed too late for the DRaaS server.
        found = await parts.all_stores[new.name].read(FORMAT)
        if isinstance(found, Unknown) and not isinstance(found, Unmarked):
            raise Unavailable(f"{new.name} votes, but {found.reason}", hint="run this command again when it answers")
        if not isinstance(found, bytes):
            raise Refused(
                f"{new.name} votes, but is empty at {new.address}: keep the data of {self._old}",
                hint=f"{deployment_of(self._settings).restart_advice()}; then run this command again",
            )
        return now


async def _saves_go_on(parts: Components, now: Membership, epoch: int) -> bool:
    """Wait a while for the DRaaS server and the files agents, which start again with the final settings.

    Returns whether they all confirm. ``epoch`` is the last one with the earlier settings.
    """
    stores, keyring, clock = parts.stores, parts.keyring, parts.clock
    deadline = clock.monotonic() + _RESTART_S
    while clock.monotonic() < deadline:
        leader = await current_leader(stores, keyring, clock)
        agents = [(await find_agent(stores, keyring, each))[0] for each in parts.settings.files_standbys]
        has_leader = leader is not None and leader.epoch > epoch and leader.state == "streaming"
        if has_leader and all(_confirms_with(each, now) for each in agents if each):
            return True
        await clock.sleep(_RESTART_POLL_S)
    return False


def _confirms_with(agent: AgentStatus, now: Membership) -> bool:
    is_ready = agent.state == "running" and not any(each.starting for each in agent.sets)
    return is_ready and agent.generation >= now.generation


@asynccontextmanager
async def _closing(client: ObjectStore) -> AsyncIterator[ObjectStore]:
    try:
        yield client
    finally:
        await client.close()
