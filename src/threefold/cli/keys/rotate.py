"""`threefold keys rotate`: changes the master key, the passphrase and the stores' access keys.

With --passphrase, the new master key is wrapped only with the new passphrase and the shares. So no kept copy, in a
store or in a recovery file, has it. Each run makes a key of its own, and no step prevents a recovery.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AbstractAsyncContextManager, suppress
from math import inf
from pathlib import Path
from typing import Final

from rich.markup import escape

from threefold.cli.init.prompts import dialogue_of_process
from threefold.cli.keys.options import RotateOptions
from threefold.cli.keys.run import deliver_shares, file_is_outdated, key_facts, print_secret
from threefold.cli.keys.store_key_dialog import StoreKeyDialog
from threefold.cli.shared.common import ask_opener, ask_passphrase, ask_shares, execute, naming_stopped_stores
from threefold.cli.shared.keep_safe import renew_sheet_and_file
from threefold.host.init.create import check_passphrase, new_passphrase
from threefold.host.init.dialogue import Dialogue
from threefold.host.init.store_key_change import StoreKeyChange, change_folder, stores_with_keys
from threefold.kernel.crypto import keyfile
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.crypto.wrapped_keys import Opener, Passphrase, WrongOpener
from threefold.kernel.disk import secret_file
from threefold.kernel.errors import BadInput, Interrupted, Unavailable
from threefold.kernel.output.words import together
from threefold.protect.components import Components, open_parts
from threefold.protect.guard.guard_wiring import refuse_on_copy
from threefold.protect.registry.known_processes import KnownProcess
from threefold.protect.registry.registration import runs_here
from threefold.recover.sheet.recovery_file import record_new_opener
from threefold.settings import master_keys
from threefold.settings.master_keys import key_file
from threefold.settings.sections.sections import load
from threefold.settings.sections.store_section import Store
from threefold.storage.keys.wrapped import WrappedCopy, copies
from threefold.upkeep.keys import rewrap
from threefold.upkeep.keys.key_users import wait_for_services

_UNATTENDED_WAIT_S: Final = 90.0  # on a terminal, the user can copy the key file meanwhile


def rotate(given: RotateOptions) -> None:
    refuse_on_copy(given.settings, "keys rotate")
    if [given.passphrase, given.store_keys, given.key, given.activate].count(True) != 1:
        hint = "give one of --passphrase, --store-keys, --key or --activate; see --help"
        raise BadInput("no single rotation selected", hint=hint)
    if given.key:
        execute(_prepare_key(given), given.output)
    elif given.activate:
        execute(_activate(given), given.output)
    else:
        try:
            _lock_out_former_keys(given)
        except KeyboardInterrupt:
            hint = "run the same command again" + "; keep each passphrase until a run has ended" * given.passphrase
            raise Interrupted("interrupted: the former keys may still work", hint=hint) from None


def _lock_out_former_keys(given: RotateOptions) -> None:
    """Change the master key if asked to, then the stores' keys, and write the recovery file."""
    dialogue = Dialogue() if given.output.as_json else dialogue_of_process()
    stores = stores_with_keys(given.settings)
    # These come first: such a store may already refuse the key in the settings.
    begun = {store.name: _tested(given, store) for store in stores if change_folder(given.settings, store).exists()}
    behind: list[KnownProcess] = []
    with naming_stopped_stores(given.settings):
        if given.passphrase:
            behind = execute(_change_passphrase(given, dialogue), given.output)
        changes = list(begun.values())
        if given.passphrase or not begun:
            changes = [begun.get(store.name) or _tested(given, store) for store in stores]
        for change in changes:
            change.lead(dialogue)
        execute(_finish(given, changes, behind), given.output)
    if running := [service.name for service in behind if service.running]:
        raise Unavailable(
            f"the former master key is still in use by {together(running)}",
            hint=f"copy {key_file(given.settings)} there, or restart the service if it has that file",
        )


def _tested(given: RotateOptions, store: Store) -> StoreKeyDialog:
    change = StoreKeyDialog(StoreKeyChange(given.config, given.settings, store), given.output)
    change.test()
    return change


def _open(given: RotateOptions) -> AbstractAsyncContextManager[Components]:
    """Open the stores with their present keys. The key file has precedence: it may have a key that no store has."""
    has_key_file = given.passphrase and key_file(given.settings).exists()
    return open_parts(load(given.config), opener=None if has_key_file else given.opener, ask=ask_opener, verb="keys")


async def _change_passphrase(given: RotateOptions, dialogue: Dialogue) -> list[KnownProcess]:
    """Put a new master key in force, under a new passphrase. Returns the services that do not have it."""
    path = key_file(given.settings)
    timeout_s = inf if dialogue.interactive else _UNATTENDED_WAIT_S

    async def services_without(keyring: Keyring) -> list[KnownProcess]:
        def on_wait(services: list[KnownProcess]) -> None:
            verb = "know" if keyring.prepared else "use"
            given.output.note(f"waiting until the services {verb} key {keyring.newest}")
            if hosts := sorted({service.host for service in services if not runs_here(service)}):
                given.output.note(f"so that they {verb} it, copy {path} to {together(hosts)} now")

        return await wait_for_services(parts, keyring, timeout_s, on_wait)

    async def put_in_force(keyring: Keyring) -> list[KnownProcess]:
        secret_file.replace(path, keyfile.encode(keyring))  # the new key must never be only in the stores
        record_new_opener(given.settings, locks_out=True)
        await _wrap(given, parts, keyring, openers)
        await services_without(keyring)
        secret_file.replace(path, keyfile.encode(keyring.activated()))
        return await services_without(keyring.activated())

    async with _open(given) as parts:
        there = await copies(parts.all_stores, parts.keyring)
        rewrap.require_all_keys(there, parts.keyring)
        secret_file.replace(path, keyfile.encode(parts.keyring))  # a read-only file fails before a secret is shown
        openers = await _new_openers(given, there, parts.keyring)
        if parts.keyring.prepared:  # a former passphrase may open that key, so a further one follows
            await put_in_force(parts.keyring)
        return await put_in_force(rewrap.prepared(parts.keyring.activated()))


async def _new_openers(given: RotateOptions, there: Sequence[WrappedCopy], keyring: Keyring) -> list[Opener]:
    """Return the new passphrase, and the shares if the system has some. The user gets them before they count."""
    output = given.output
    file = given.new_passphrase_file
    phrase = master_keys.new_passphrase_from(file, output.warn) if file else Passphrase(new_passphrase())
    check_passphrase(phrase.text)
    with suppress(WrongOpener):
        if file and rewrap.has(there, by_shares=False) and await rewrap.check(there, keyring, [phrase]):
            output.warn("that passphrase is in use already, so it locks out nobody who knows it")
    has_shares = rewrap.has(there, by_shares=True)
    openers: list[Opener] = [phrase]
    if has_shares and given.share_file and not given.new_shares:
        openers += await rewrap.check(there, keyring, [master_keys.shares_from(given.share_file)])
    elif has_shares or given.new_shares:
        split = rewrap.new_split()
        deliver_shares(given.settings, output, split, given.to)
        output.note("hand out these shares: they replace the former ones")
        openers.append(split.opener)
    if file is None:
        print_secret(output, "passphrase", {"passphrase": phrase.text}, f"New recovery passphrase:  {phrase.text}")
        output.note("write it down now, and keep the former one until this command has ended")
    return openers


async def _finish(given: RotateOptions, changes: Sequence[StoreKeyDialog], behind: Sequence[KnownProcess]) -> None:
    """Say what has changed and what remains, and end with the new recovery file."""
    async with _open(given) as parts:
        written = await renew_sheet_and_file(parts, given.config, given.output)
    lines = []
    if given.passphrase and not any(service.running for service in behind):
        lines.append("The new passphrase opens everything. The former one opens nothing that is saved from now on.")
    if hosts := sorted({service.host for service in behind}):
        lines.append(f"On {together(hosts)}, Threefold has the former key. If it still runs there, copy this file now:")
        lines.append(f"  {key_file(given.settings)}")
    if left := [change for change in changes if not change.is_done]:
        names = together([change.keys.given.name for change in left])
        lines.append(f"The former recovery file still has the key of {names}. Change one store at a time:")
        lines += [line for change in left for line in change.step(Dialogue())]
        lines += ["After each store, run:", "  threefold keys rotate --store-keys"]
    stores = [{"name": one.keys.given.name, "state": one.keys.state, "command": one.command()} for one in changes]
    facts = {"stores": stores, "hosts": hosts, "sheet": written.sheet, "recovery_file": written.file}
    given.output.report(key_facts(parts.keyring) | facts, *map(escape, lines), "", *written.lines)


async def _prepare_key(given: RotateOptions) -> None:
    settings, output, new_shares = given.settings, given.output, given.new_shares
    path = key_file(settings)
    async with open_parts(settings, verb="keys") as parts:
        wrapped_copies = await copies(parts.all_stores, parts.keyring)
        rewrap.require_all_keys(wrapped_copies, parts.keyring)
        openers: list[Opener] = []
        if rewrap.has(wrapped_copies, by_shares=False) or not rewrap.has(wrapped_copies, by_shares=True):
            openers.append(_current_passphrase(given.passphrase_file))
        if rewrap.has(wrapped_copies, by_shares=True) and not new_shares:
            openers.append(_current_shares(given.share_file))
        openers = await rewrap.check(wrapped_copies, parts.keyring, openers)
        # Write the key file first, so that the new key never exists only in the stores. The file has it as prepared:
        # nothing is encrypted with it yet.
        keyring = rewrap.prepared(parts.keyring)
        secret_file.replace(path, keyfile.encode(keyring))
        if new_shares:
            new_split = rewrap.new_split()
            deliver_shares(settings, output, new_split, given.to)
            openers.append(new_split.opener)
        await _wrap(given, parts, keyring, openers)
    facts = {"prepared": keyring.newest, "in_force": keyring.key_id, "file": path}
    output.report(
        facts,
        f"Key [bold]{keyring.newest}[/] is prepared: it is stored in {path}, and wrapped in every store.\n"
        f"No data is encrypted with it yet. Copy {path} to every host that has one (the second protection service, "
        "the other site's agent, sentinels, the CRM, files agents). Then run: threefold keys rotate --activate",
        *(file_is_outdated(settings) if new_shares else ()),
    )


def _current_passphrase(file: Path | None) -> Passphrase:
    passphrase = master_keys.passphrase_from(file) if file else master_keys.passphrase_of_environment()
    current = passphrase or ask_passphrase("Recovery passphrase: ")
    if current is None:
        raise BadInput("the passphrase is required to wrap the new key", hint="--passphrase-file FILE")
    check_passphrase(current.text)
    return current


def _current_shares(files: list[Path] | None) -> Opener:
    opener = master_keys.shares_from(files) if files else ask_shares()
    if opener is None:
        raise BadInput(
            "two shares are required to wrap the new key",
            hint="--share-file FILE twice, or --new-shares to make new ones",
        )
    return opener


async def _activate(given: RotateOptions) -> None:
    settings, output = given.settings, given.output
    path = key_file(settings)
    async with open_parts(settings, verb="keys") as parts:
        keyring = parts.keyring
        if not keyring.prepared:
            raise BadInput(
                f"no new key is prepared; the current key is {keyring.key_id}",
                hint="first run: threefold keys rotate --key",
            )
        wrapped_copies = await copies(parts.all_stores, parts.keyring)
        rewrap.require_all_keys(wrapped_copies, keyring)
        rewrap.require_newest_stored(wrapped_copies, keyring, list(parts.all_stores))
        secret_file.replace(path, keyfile.encode(keyring.activated()))
    facts = {"in_force": keyring.newest, "before": keyring.key_id, "file": path}
    output.result(
        facts,
        f"The services of this host change to key [bold]{keyring.newest}[/] within seconds. "
        f"Copy {path} to the other hosts again. Data that was encrypted with {keyring.key_id} stays readable.",
    )


async def _wrap(given: RotateOptions, parts: Components, keyring: Keyring, openers: list[Opener]) -> None:
    """Replace all wrapped keys, in the stores and in the folder."""
    old = await copies(parts.all_stores, keyring)
    rewrap.require_all_keys(old, keyring)  # another host may have changed the key meanwhile
    await rewrap.Rewrap(parts.all_stores, keyring, given.output.note).run(openers, old)
    for opener in openers:
        if isinstance(opener, Passphrase):
            master_keys.replace_wrapped(given.settings, rewrap.wrapped(keyring, opener))
