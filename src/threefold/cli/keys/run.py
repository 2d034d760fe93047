"""`threefold keys`: export, split and verify the master key. upkeep/keys/rewrap.py implements the changes."""

from __future__ import annotations

from dataclasses import asdict
from pathlib import Path

import typer

from threefold.cli.keys.options import ExportOptions, KeysVerifyOptions, SplitOptions
from threefold.cli.shared.output import Output
from threefold.cli.shared.terminal_format import table
from threefold.kernel.crypto import keyfile
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.disk import secret_file
from threefold.kernel.errors import Damaged
from threefold.recover.sheet.recovery_file import record_new_opener
from threefold.settings.sections.sections import Settings
from threefold.storage.keys.wrapped import copies
from threefold.upkeep.keys import rewrap
from threefold.upkeep.keys.rewrap import Split
from threefold.upkeep.keys.verify_keys import Proofs, prove


async def export(given: ExportOptions) -> None:
    async with given.open("keys") as parts:
        secret_file.write_new(given.to, keyfile.encode(parts.keyring))
        facts = {"file": given.to, **key_facts(parts.keyring)}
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
        deliver_shares(given.settings, output, new_split, given.to)
        work = rewrap.Rewrap(parts.all_stores, parts.keyring, output.note)
        await work.run([new_split.opener], rewrap.of_kind(wrapped_copies, new_split.opener))
    facts = {"split": new_split.opener.split, "to": given.to, "needed": 2, "of": 3, **key_facts(parts.keyring)}
    output.report(
        facts,
        f"Any two shares of splitting {new_split.opener.split} open the key, on every store.",
        *file_is_outdated(given.settings),
    )


def file_is_outdated(settings: Settings) -> list[str]:
    """Record that the recovery file does not open with the new passphrase or shares, and return the advice."""
    if not record_new_opener(settings):
        return []
    return ["Your recovery file is outdated by this change. Destroy it, and write a new one:  threefold keys sheet"]


async def verify(given: KeysVerifyOptions) -> None:
    async with given.open("keys") as parts:
        proofs = await prove(parts.stores, parts.clock, parts.keyring, given.opener)
        facts = {**key_facts(parts.keyring), "proofs": [asdict(each) for each in proofs.proofs], "good": proofs.good}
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


def deliver_shares(settings: Settings, output: Output, new_split: Split, to: Path | None) -> None:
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
            print_secret(output, "share", {"number": number, "words": words}, f"{title}\n    {words}\n")


def print_secret(output: Output, kind: str, facts: dict[str, object], text: str) -> None:
    if output.as_json:
        output.line(kind, facts)
    else:
        typer.echo(text)


def key_facts(keyring: Keyring) -> dict[str, object]:
    return {"in_force": keyring.key_id, "keys": keyring.ids, "prepared": keyring.newest if keyring.prepared else None}


def _describe_keys(keyring: Keyring) -> str:
    older = len(keyring.ids) - 1 - keyring.prepared
    return f"key {keyring.key_id}" + (f" and {older} before it" if older else "")
