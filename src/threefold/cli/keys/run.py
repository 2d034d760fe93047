"""`threefold keys`: export, split, rotate and verify the master key. upkeep/keys/rewrap.py implements the changes."""

from __future__ import annotations

from dataclasses import asdict
from pathlib import Path

import typer
from rich.markup import escape

from threefold.cli.keys.options import ExportOptions, KeysVerifyOptions, RotateOptions, SplitOptions
from threefold.cli.shared.common import ask_passphrase, ask_shares
from threefold.cli.shared.output import Output
from threefold.cli.shared.terminal_format import table
from threefold.host.init.create import check_passphrase, new_passphrase
from threefold.kernel.crypto import keyfile
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.crypto.wrapped_keys import Opener, Passphrase
from threefold.kernel.disk import secret_file
from threefold.kernel.errors import BadInput, Damaged
from threefold.protect.components import open_parts
from threefold.protect.guard.guard_wiring import refuse_on_copy
from threefold.recover.sheet.recovery_file import record_new_opener
from threefold.settings import master_keys
from threefold.settings.deployment_reader import deployment_of
from threefold.settings.master_keys import key_file, replace_wrapped
from threefold.settings.sections.sections import Settings
from threefold.storage.keys.wrapped import copies
from threefold.upkeep.keys import rewrap
from threefold.upkeep.keys.rewrap import Split
from threefold.upkeep.keys.verify_keys import Proofs, prove


async def export(given: ExportOptions) -> None:
    async with given.open("keys") as parts:
        secret_file.write_new(given.to, keyfile.encode(parts.keyring))
        facts = {"file": given.to, **_facts(parts.keyring)}
    given.output.result(
        facts,
        f"[bold]{given.to}[/] contains {_describe_keys(parts.keyring)}. "
        "Keep its permissions: only the owner can read it.",
    )


async def split(given: SplitOptions) -> None:
    output = given.output
    async with given.open("keys") as parts:
        wrapped_copies = await copies(parts.all_stores, parts.keyring)
        rewrap.require_all_keys(wrapped_copies, parts.keyring)
        new_split = rewrap.new_split()
        _deliver_shares(given.settings, output, new_split, given.to)
        work = rewrap.Rewrap(parts.all_stores, parts.keyring, output.note)
        await work.run([new_split.opener], rewrap.of_kind(wrapped_copies, new_split.opener))
    facts = {"split": new_split.opener.split, "to": given.to, "needed": 2, "of": 3, **_facts(parts.keyring)}
    output.report(
        facts,
        f"Any two shares of splitting {new_split.opener.split} open the key, on every store.",
        *_file_is_outdated(given.settings),
    )


async def rotate(given: RotateOptions) -> None:
    refuse_on_copy(given.settings, "keys rotate")
    if given.key + given.activate + given.passphrase != 1:
        raise BadInput("no single rotation selected", hint="give one of --key, --activate or --passphrase; see --help")
    await (_activate if given.activate else _prepare_key if given.key else _change_passphrase)(given)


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
            _deliver_shares(settings, output, new_split, given.to)
            openers.append(new_split.opener)
        await rewrap.Rewrap(parts.all_stores, keyring, output.note).run(openers, wrapped_copies)
        _update_wrapped_file(settings, keyring, openers)
    facts = {"prepared": keyring.newest, "in_force": keyring.key_id, "file": path}
    output.report(
        facts,
        f"Key [bold]{keyring.newest}[/] is prepared: it is stored in {path}, and wrapped in every store.\n"
        f"No data is encrypted with it yet. Copy {path} to every host that has one (the second protection service, "
        "the other site's agent, sentinels, the CRM, files agents) and restart the processes there; a files agent "
        "reloads it. Then run: threefold keys rotate --activate",
        *(_file_is_outdated(settings) if new_shares else ()),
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
    restart = deployment_of(settings).restart_advice()
    output.result(
        facts,
        f"This host uses key [bold]{keyring.newest}[/] from the next epoch on: {escape(restart)}. "
        f"Copy {path} to the other hosts again. Data that was encrypted with {keyring.key_id} stays readable.",
    )


async def _change_passphrase(given: RotateOptions) -> None:
    settings, output, new_file = given.settings, given.output, given.new_passphrase_file
    async with given.open("keys") as parts:
        wrapped_copies = await copies(parts.all_stores, parts.keyring)
        rewrap.require_all_keys(wrapped_copies, parts.keyring)
        phrase = master_keys.new_passphrase_from(new_file, output.warn) if new_file else Passphrase(new_passphrase())
        check_passphrase(phrase.text)
        if new_file is None:
            _print_secret(output, "passphrase", {"passphrase": phrase.text}, f"New recovery passphrase:  {phrase.text}")
        work = rewrap.Rewrap(parts.all_stores, parts.keyring, output.note)
        await work.run([phrase], rewrap.of_kind(wrapped_copies, phrase))
        _update_wrapped_file(settings, parts.keyring, [phrase])
    output.report(
        _facts(parts.keyring),
        f"The new passphrase opens key {parts.keyring.newest} on every store; the old one no longer works there.\n"
        "The old passphrase still opens old copies of the wrapped key. If one may have been copied, change the key: "
        "threefold keys rotate --key",
        *_file_is_outdated(settings),
    )


def _file_is_outdated(settings: Settings) -> list[str]:
    """Record that the recovery file does not open with the new passphrase or shares, and return the advice."""
    if not record_new_opener(settings):
        return []
    return ["Your recovery file is outdated by this change. Destroy it, and write a new one:  threefold keys sheet"]


async def verify(given: KeysVerifyOptions) -> None:
    async with given.open("keys") as parts:
        proofs = await prove(parts.stores, parts.clock, parts.keyring, given.opener)
        facts = {**_facts(parts.keyring), "proofs": [asdict(each) for each in proofs.proofs], "good": proofs.good}
    rows = table("store", "tested", "result", "")
    for each in proofs.proofs:
        rows.add_row(each.store, each.what, each.found.value, each.detail)
    given.output.result(facts, rows, _summary(proofs))
    if not proofs.good:
        raise _test_failure(proofs)


def _summary(proofs: Proofs) -> str:
    if not proofs.good:
        return ""
    if not proofs.complete:
        return "Everything that could be tested can be opened. To test the rest, add --passphrase-file FILE."
    return "[green]Everything can be opened.[/]"


def _test_failure(proofs: Proofs) -> Damaged:
    failed = [
        each for each in proofs.proofs if each.found not in {"opens", "nothing there yet", "replaced", "not checked"}
    ]
    problems = "; ".join(f"{each.what} on {each.store}: {each.found.value}" for each in failed)
    return Damaged(f"cannot open everything: {problems}", hint="see docs/howto/keep-the-key.md")


def _deliver_shares(settings: Settings, output: Output, new_split: Split, to: Path | None) -> None:
    """Write the new shares to files in ``to``, or show them.

    Call this before the old shares are invalidated: after an interruption, the user then has shares that work.
    """
    for number, words in enumerate(new_split.shares, start=1):
        title = f"share {number} of 3, two are needed; {settings.system.name}, splitting {new_split.opener.split}"
        if to is not None:
            path = to / f"{settings.system.name}-{new_split.opener.split}-{number}.share"
            secret_file.write_new(path, f"# threefold: {title}\n{words}\n")
            output.note(f"{path} written")
        else:
            _print_secret(output, "share", {"number": number, "words": words}, f"{title}\n    {words}\n")


def _print_secret(output: Output, kind: str, facts: dict[str, object], text: str) -> None:
    if output.as_json:
        output.line(kind, facts)
    else:
        typer.echo(text)


def _update_wrapped_file(settings: Settings, keyring: Keyring, openers: list[Opener]) -> None:
    for opener in openers:
        if isinstance(opener, Passphrase):
            replace_wrapped(settings, rewrap.wrapped(keyring, opener))


def _facts(keyring: Keyring) -> dict[str, object]:
    return {"in_force": keyring.key_id, "keys": keyring.ids, "prepared": keyring.newest if keyring.prepared else None}


def _describe_keys(keyring: Keyring) -> str:
    older = len(keyring.ids) - 1 - keyring.prepared
    return f"key {keyring.key_id}" + (f" and {older} before it" if older else "")
