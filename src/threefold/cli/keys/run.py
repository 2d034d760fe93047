"""`threefold keys`: export, split, rotate and verify the master key. upkeep/rewrap.py implements the changes."""

from __future__ import annotations

from dataclasses import asdict
from pathlib import Path
from typing import Annotated

import typer

from threefold.assembly.bootstrap import keys
from threefold.assembly.bootstrap.components import open_parts
from threefold.assembly.bootstrap.keys import key_file, replace_wrapped
from threefold.assembly.local.create import check_passphrase, new_passphrase
from threefold.assembly.settings.sections import Settings
from threefold.cli.shared.common import ask_opener, ask_passphrase, ask_shares, execute
from threefold.cli.shared.options import KeyOptions, opens_the_stores
from threefold.cli.shared.output import Output
from threefold.cli.shared.words import table
from threefold.kernel import keyfile, secret_file
from threefold.kernel.errors import BadInput, Damaged
from threefold.kernel.keys import Keyring
from threefold.kernel.wrapped_keys import Opener, Passphrase
from threefold.operations.upkeep import rewrap
from threefold.operations.upkeep.rewrap import Split
from threefold.operations.upkeep.verify_keys import Proofs, prove
from threefold.operations.upkeep.wrapped import copies

app = typer.Typer(no_args_is_help=True)

NewShares = Annotated[
    Path | None,
    typer.Option("--to", help="Write each share to a file in this folder, instead of showing it.", metavar="DIR"),
]


@app.command()
@opens_the_stores
def export(
    given: KeyOptions,
    to: Annotated[Path, typer.Option("--to", help="The new file to write.", metavar="FILE")],
) -> None:
    """Write the key file: from the stores with the passphrase or two shares, or as a copy of the local key file.

    The file contains the current master key and all earlier ones, unencrypted. Only hosts that encrypt or decrypt data
    need it.

    [bold]Example:[/] threefold keys export --to /etc/threefold/master.key
    """
    execute(_export(given.settings(), given.output, given.opener(), to), given.output)


async def _export(settings: Settings, output: Output, opener: Opener | None, to: Path) -> None:
    async with open_parts(settings, opener=opener, ask=ask_opener, verb="keys") as parts:
        secret_file.write_new(to, keyfile.encode(parts.keyring))
        facts = {"file": to, **_facts(parts.keyring)}
    output.result(
        facts,
        f"[bold]{to}[/] contains {_describe_keys(parts.keyring)}. Keep its permissions: only the owner can read it.",
    )


@app.command()
@opens_the_stores
def split(given: KeyOptions, to: NewShares = None) -> None:
    """Create three shares, any two of which open the master key in the stores. Earlier shares become invalid.

    The shares are shown once, or written to three files. The key and the passphrase do not change.

    [bold]Example:[/] threefold keys split --to /mnt/stick
    """
    execute(_split(given.settings(), given.output, given.opener(), to), given.output)


async def _split(settings: Settings, output: Output, opener: Opener | None, to: Path | None) -> None:
    async with open_parts(settings, opener=opener, ask=ask_opener, verb="keys") as parts:
        wrapped_copies = await copies(parts.all_stores, parts.keyring)
        rewrap.require_all_keys(wrapped_copies, parts.keyring)
        new_split = rewrap.new_split()
        _deliver_shares(settings, output, new_split, to)
        work = rewrap.Rewrap(parts.all_stores, parts.keyring, output.note)
        await work.run([new_split.opener], rewrap.of_kind(wrapped_copies, new_split.opener))
    facts = {"split": new_split.opener.split, "to": to, "needed": 2, "of": 3, **_facts(parts.keyring)}
    output.result(facts, f"Any two shares of splitting {new_split.opener.split} open the key, on every store.")


@app.command()
@opens_the_stores
def rotate(
    given: KeyOptions,
    key: Annotated[bool, typer.Option("--key", help="Prepare a new master key.")] = False,
    activate: Annotated[bool, typer.Option("--activate", help="Activate the prepared key.")] = False,
    passphrase: Annotated[bool, typer.Option("--passphrase", help="Change the passphrase, and keep the key.")] = False,
    new_passphrase_file: Annotated[
        Path | None,
        typer.Option(
            help="Read the new passphrase from this file. Default: one is generated and shown once.", metavar="FILE"
        ),
    ] = None,
    new_shares: Annotated[
        bool, typer.Option("--new-shares", help="With --key: create new shares, which replace the current ones.")
    ] = False,
    to: NewShares = None,
) -> None:
    """Change the master key from now on (--key, then --activate), or the passphrase alone (--passphrase).

    A new key encrypts data from the next epoch on. Stored data is not encrypted again: the old key still opens it, also
    if it was stolen. A new passphrase does not stop an attacker who has the old one and an old copy of the wrapped key.
    In that case, change the key.

    [bold]Examples:[/]

    threefold keys rotate --key        # then copy the key file to every host

    threefold keys rotate --activate   # then restart threefold protect
    """
    output = given.output
    if key + activate + passphrase != 1:
        raise BadInput("no single rotation selected", hint="give one of --key, --activate or --passphrase; see --help")
    settings = given.settings()
    if activate:
        execute(_activate(settings, output), output)
    elif key:
        execute(
            _prepare_key(settings, output, given.passphrase_file, given.share_files, to, new_shares=new_shares), output
        )
    else:
        opener = given.opener()
        execute(_change_passphrase(settings, output, opener, new_passphrase_file), output)


async def _prepare_key(
    settings: Settings,
    output: Output,
    passphrase_file: Path | None,
    share_file: list[Path] | None,
    to: Path | None,
    *,
    new_shares: bool,
) -> None:
    path = key_file(settings)
    async with open_parts(settings, verb="keys") as parts:
        wrapped_copies = await copies(parts.all_stores, parts.keyring)
        rewrap.require_all_keys(wrapped_copies, parts.keyring)
        openers: list[Opener] = []
        if rewrap.has(wrapped_copies, by_shares=False) or not rewrap.has(wrapped_copies, by_shares=True):
            openers.append(_current_passphrase(passphrase_file))
        if rewrap.has(wrapped_copies, by_shares=True) and not new_shares:
            openers.append(_current_shares(share_file))
        openers = await rewrap.check(wrapped_copies, parts.keyring, openers)
        # Write the key file first, so that the new key never exists only in the stores. The file has it as prepared:
        # nothing is encrypted with it yet.
        keyring = rewrap.prepared(parts.keyring)
        secret_file.replace(path, keyfile.encode(keyring))
        if new_shares:
            new_split = rewrap.new_split()
            _deliver_shares(settings, output, new_split, to)
            openers.append(new_split.opener)
        await rewrap.Rewrap(parts.all_stores, keyring, output.note).run(openers, wrapped_copies)
        _update_wrapped_file(settings, keyring, openers)
    facts = {"prepared": keyring.newest, "in_force": keyring.key_id, "file": path}
    output.result(
        facts,
        f"Key [bold]{keyring.newest}[/] is prepared: it is stored in {path}, and wrapped in every store.\n"
        f"No data is encrypted with it yet. Copy {path} to every host that has one (the second DRaaS server, the other "
        "site's agent, sentinels, the CRM) and restart the processes there. Then run: threefold keys rotate --activate",
    )


def _current_passphrase(file: Path | None) -> Passphrase:
    passphrase = keys.passphrase_from(file) if file else keys.passphrase_of_environment()
    current = passphrase or ask_passphrase("Recovery passphrase: ")
    if current is None:
        raise BadInput("the passphrase is required to wrap the new key", hint="--passphrase-file FILE")
    check_passphrase(current.text)
    return current


def _current_shares(files: list[Path] | None) -> Opener:
    opener = keys.shares_from(files) if files else ask_shares()
    if opener is None:
        raise BadInput(
            "two shares are required to wrap the new key",
            hint="--share-file FILE twice, or --new-shares to make new ones",
        )
    return opener


async def _activate(settings: Settings, output: Output) -> None:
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
        f"This host uses key [bold]{keyring.newest}[/] from the next epoch on: restart `threefold protect`. "
        f"Copy {path} to the other hosts again. Data that was encrypted with {keyring.key_id} stays readable.",
    )


async def _change_passphrase(settings: Settings, output: Output, opener: Opener | None, new_file: Path | None) -> None:
    async with open_parts(settings, opener=opener, ask=ask_opener, verb="keys") as parts:
        wrapped_copies = await copies(parts.all_stores, parts.keyring)
        rewrap.require_all_keys(wrapped_copies, parts.keyring)
        phrase = keys.new_passphrase_from(new_file, output.warn) if new_file else Passphrase(new_passphrase())
        check_passphrase(phrase.text)
        if new_file is None:
            _print_secret(output, "passphrase", {"passphrase": phrase.text}, f"New recovery passphrase:  {phrase.text}")
        work = rewrap.Rewrap(parts.all_stores, parts.keyring, output.note)
        await work.run([phrase], rewrap.of_kind(wrapped_copies, phrase))
        _update_wrapped_file(settings, parts.keyring, [phrase])
    output.result(
        _facts(parts.keyring),
        f"The new passphrase opens key {parts.keyring.newest} on every store; the old one no longer works there.\n"
        "The old passphrase still opens old copies of the wrapped key. If one may have been copied, change the key: "
        "threefold keys rotate --key",
    )


@app.command()
@opens_the_stores
def verify(given: KeyOptions) -> None:
    """Verify that your passphrase, shares or key file open the master key and the data in each store.

    Opens each wrapped key with the given passphrase or shares, or tests the key file if none are given. Then uses the
    keys to read data from each store. Exit code 1 if something cannot be opened.

    [bold]Example:[/] threefold keys verify --share-file 1.share --share-file 2.share
    """
    execute(_verify(given.settings(), given.output, given.opener()), given.output)


async def _verify(settings: Settings, output: Output, opener: Opener | None) -> None:
    async with open_parts(settings, opener=opener, ask=ask_opener, verb="keys") as parts:
        proofs = await prove(parts.stores, parts.clock, parts.keyring, opener)
        facts = {**_facts(parts.keyring), "proofs": [asdict(each) for each in proofs.proofs], "good": proofs.good}
    rows = table("store", "tested", "result", "")
    for each in proofs.proofs:
        rows.add_row(each.store, each.what, each.found.value, each.detail)
    output.result(facts, rows, _summary(proofs))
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
