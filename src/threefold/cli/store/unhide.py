"""`threefold store unhide`: restores the objects that an attacker has hidden, with settings or from addresses alone."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, fields
from functools import partial
from typing import Any, Final

from rich.markup import escape
from rich.table import Table

from threefold.cli.init.prompts import dialogue_of_process
from threefold.cli.shared.common import ask_opener, execute
from threefold.cli.shared.terminal_format import table
from threefold.cli.store.options import UnhideOptions
from threefold.host.init.from_stores.given import given_stores
from threefold.kernel.clock import SystemClock
from threefold.kernel.crypto.hardening import keep_out_of_dumps
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.crypto.wrapped_keys import Opener
from threefold.kernel.errors import BadInput, NotFound, Unavailable
from threefold.kernel.output.words import plural, size
from threefold.kernel.parsing.time_text import read_moment
from threefold.recover.attack.unhide.key_repair import StoreOutcome
from threefold.recover.attack.unhide.signs import of_system, systems_in
from threefold.recover.attack.unhide.store_pass import Unhide
from threefold.recover.before.find_systems import NAME
from threefold.settings.master_keys import OPENER_HINT, keyring_from, opener_of_environment
from threefold.settings.opened_stores import store_configs
from threefold.storage.stores.address import StoreConfig

_MAX_SHOWN: Final = 5


@dataclass(frozen=True, slots=True)
class _Stores:
    """The stores on which `threefold store unhide` works.

    ``disks`` holds the names of the given folders, and ``unlocked`` the stores that the settings exclude from the
    locks.
    """

    configs: list[StoreConfig]
    disks: Sequence[str] = ()
    unlocked: Sequence[str] = ()


def unhide(given: UnhideOptions) -> None:
    keep_out_of_dumps()
    since = read_moment(given.since) if given.since else None
    if since is not None and since > SystemClock().now():
        raise BadInput("--since is in the future", hint="give a time shortly before the attack")
    stores, output = _from_addresses(given) if given.store else _from_settings(given), given.output

    async def run() -> list[StoreOutcome]:
        work = Unhide(stores.configs, since=since)
        await work.find()
        keyring = await work.keyring(partial(_secret, given))
        with output.progress() as progress:
            return await work.run(keyring, progress, dry_run=given.dry_run)

    outcomes = execute(run(), output)
    outcomes += [StoreOutcome(name, nothing_to_do="it is a folder, which keeps no versions") for name in stores.disks]
    for each in outcomes:
        if each.name in stores.unlocked and each.error is not None and not each.failed:
            each.nothing_to_do, each.error = f"it has no locks, and {each.error.message}", None
    facts = {"dry_run": given.dry_run, "stores": [_facts(each) for each in outcomes]}
    output.result(facts, _table(outcomes, dry_run=given.dry_run), *_lines(outcomes, given))
    _raise_if_incomplete(outcomes)


def _from_settings(given: UnhideOptions) -> _Stores:
    if given.name is not None:
        raise BadInput("--name needs --store", hint="the settings have the name; for one of this host, use --system")
    if not given.config.exists():
        hint = "without settings, give each store's address: threefold store unhide --store URL --store URL"
        raise BadInput(f"{given.config} not found", hint=hint)
    configs, locked = store_configs(given.settings), given.settings.locked_stores
    return _Stores(configs, unlocked=[each.name for each in configs if locked and each.name not in locked])


def _from_addresses(given: UnhideOptions) -> _Stores:
    if given.name is not None and not NAME.fullmatch(given.name):
        raise BadInput(f"invalid --name: {given.name!r}", hint="omit it, and the systems in the stores are listed")
    stores = given_stores(given.store or [], dialogue_of_process())
    if all(each.lacks_key for each in stores):
        hint = "give s3://BUCKET/PREFIX as on the recovery sheet, and set S1_KEY, S1_SECRET and so on"
        raise BadInput("no --store is a bucket with an access key, or a store's folder", hint=hint)
    roots = [each.config() for each in stores if each.store.folder is None]
    name = execute(_system(roots, given.name), given.output)
    configs = [of_system(each, name) for each in roots]
    return _Stores(configs, disks=[each.name for each in stores if each.store.folder is not None])


async def _system(roots: Sequence[StoreConfig], wanted: str | None) -> str:
    """The name of the system; "" if no store lists versions, which the command then reports for each."""
    listings: list[list[str]] = []

    async def search(root: StoreConfig) -> None:
        with suppress(Unavailable):
            listings.append(await systems_in(root))

    await asyncio.gather(*map(search, roots))
    names = sorted({name for listed in listings for name in listed if NAME.fullmatch(name)})
    if not listings or wanted in names:
        return wanted or ""
    if not names:
        raise NotFound("no version of any system is at these addresses", hint="check each bucket and prefix")
    if wanted is None and len(names) == 1:
        return names[0]
    what = "several systems" if wanted is None else f"no system {wanted}"
    raise BadInput(f"the stores have {what}", hint=f"add --name with one of: {', '.join(names)}")


def _secret(given: UnhideOptions) -> Keyring | Opener:
    """Return the master keys, or the passphrase or shares that open them.

    The order is that of `load_keyring`: the options, the key file, the environment, a prompt.
    """
    if given.opener is not None:
        return given.opener
    if not given.store:
        with suppress(BadInput):
            return keyring_from(given.settings)
    opener = opener_of_environment() or ask_opener()
    if opener is None:
        raise BadInput("the master key is required, to tell the right versions from false ones", hint=OPENER_HINT)
    return opener


def _facts(outcome: StoreOutcome) -> dict[str, Any]:
    facts = {each.name: getattr(outcome, each.name) for each in fields(outcome)}
    return facts | {"error": outcome.error and outcome.error.message}


def _table(outcomes: Sequence[StoreOutcome], *, dry_run: bool) -> Table:
    rows = table("store", "to restore" if dry_run else "restored", "", "false objects", "")
    for each in outcomes:
        state = "[red]incomplete[/]" if each.error or each.unverified else "skipped" if each.nothing_to_do else ""
        rows.add_row(
            each.name, plural(len(each.restored), "object"), size(each.restored_bytes), str(len(each.hidden)), state
        )
    return rows


def _lines(outcomes: Sequence[StoreOutcome], given: UnhideOptions) -> Iterator[str]:
    for each in outcomes:
        yield from (escape(f"{each.name}: {reason}") for reason in [each.nothing_to_do, *each.notes] if reason)
        yield from _keys(f"{each.name}: false objects, {'to hide' if given.dry_run else 'now hidden'}:", each.hidden)
        yield from _keys(f"{each.name}: under an unknown master key, and unchanged:", each.unverified)
        yield from _keys(f"{each.name}: unreadable; restore any that is archived, and repeat:", each.unreadable)
        for reason in dict.fromkeys([*each.failed.values(), *([each.error.message] if each.error else [])]):
            keys = sorted(key for key, why in each.failed.items() if why == reason)
            yield from _keys(f"[red]{escape(reason)}:[/]", keys) if keys else [f"[red]{escape(reason)}[/]"]
    if any(each.error or each.unverified for each in outcomes):
        return
    if all(each.nothing_to_do for each in outcomes):
        yield "There is nothing to restore from versions."
    elif not any(each.restored or each.hidden for each in outcomes):
        yield "[green]No object is hidden.[/]"
    elif given.dry_run:
        yield "Nothing was changed. To restore them, run the command without --dry-run."
    else:
        yield "[green]The hidden objects are restored.[/]"
        yield f"Next: threefold {'init DIR --from-stores, with the same stores' if given.store else 'list'}"


def _keys(heading: str, keys: Sequence[str]) -> Iterator[str]:
    """An attacker chose some of the keys, so control characters are escaped."""
    if keys:
        yield heading
        yield from (f"  {escape(ascii(key)[1:-1])}" for key in keys[:_MAX_SHOWN])
    if len(keys) > _MAX_SHOWN:
        yield f"  and {len(keys) - _MAX_SHOWN} more; --json lists all"


def _raise_if_incomplete(outcomes: Sequence[StoreOutcome]) -> None:
    if error := next((each.error for each in outcomes if each.error), None):
        if sum(not (each.error or each.unverified) for each in outcomes) > 1:
            error.hint += "; the two other stores are enough for a recovery"
        raise error
    if unverified := next((each for each in outcomes if each.unverified), None):
        raise Unavailable(
            f"{unverified.name} has objects under a master key that is newer than yours",
            hint="give the newest passphrase with --passphrase-file; if the attacker has made that key, add --since "
            "with a time before the attack",
        )
