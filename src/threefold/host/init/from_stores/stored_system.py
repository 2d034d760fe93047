"""Reads what the given stores know about a system: its keys, its settings, and what the log says without them.

`choose_system` first decides which system is meant. Its errors say what was seen, and never that data is lost.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, field, replace
from typing import Final

from psycopg.conninfo import make_conninfo

from threefold.host.init.dialogue import Dialogue
from threefold.host.init.from_stores.given import GivenStore
from threefold.kernel.clock import Clock, SystemClock
from threefold.kernel.crypto.hardening import keep_out_of_dumps
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.crypto.wrapped_keys import Opener, WrongOpener
from threefold.kernel.errors import BadInput, Damaged, NotFound, ThreefoldError, Unavailable
from threefold.kernel.majority import QUORUM
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.protect.sites.switch_journal import SwitchJournal
from threefold.recover.attack.attack_evidence import kept_systems
from threefold.recover.before.find_systems import (
    NAME,
    has_system,
    holds_system,
    listed,
    search_store,
    systems_elsewhere,
)
from threefold.recover.sheet.recovery_sheet import facts_of_snapshot
from threefold.recover.sheet.server_facts import ServerFacts
from threefold.settings.home import REPLICATION_USER
from threefold.settings.no_credentials import variables_of
from threefold.settings.sections.toml_tables import Tables
from threefold.settings.stored_settings import NewestSettings, StoredSettings, read_newest
from threefold.storage.files.catalogue import Catalogue
from threefold.storage.files.set_stores import SetStores, stored_sets
from threefold.storage.keys.unwrap import unwrap_from_stores
from threefold.storage.keys.wrapped import valid_wrapped_keys
from threefold.storage.quorum import object_keys
from threefold.storage.quorum.announcements import find_announcement
from threefold.storage.quorum.format_reader import read_format_for_recovery
from threefold.storage.quorum.membership import INITIAL_MEMBERSHIP, Membership
from threefold.storage.quorum.store_status import Format, classify_stores
from threefold.storage.stores.health import HealthBook
from threefold.storage.stores.observed import ObservedStore
from threefold.storage.stores.open_store import open_store
from threefold.storage.stores.store import ObjectStore, Unknown, list_keys
from threefold.storage.stores.time_limits import line_timeout
from threefold.storage.vault.chunk_store import Vault
from threefold.storage.vault.server_record import ServerRecord

_JOURNAL_TIMEOUT_S: Final = 15.0
_UNKNOWN_RETENTION: Final = "3650d"  # with the default, the next prune could delete what the lost settings kept


async def choose_system(
    given: Sequence[GivenStore], name: str | None, dialogue: Dialogue
) -> tuple[str, list[GivenStore]]:
    """Return the system's name, and the stores with urls that end before it. Raises BadInput, Unavailable."""
    usable = [each for each in given if not each.lacks_key]
    if not usable:
        raise BadInput("no store can be opened: " + "; ".join(map(why_unused, given)), hint=_keys_hint(given))
    if name is not None and await _any_has(usable, name):
        return name, list(given)
    found = await asyncio.gather(*(search_store(each.config()) for each in usable))
    names = {each for search in found for each in search.names}
    inside = {each.name: each.store.url.rstrip("/") for each, one in zip(usable, found, strict=True) if "" in one.paths}
    if not names and len(ends := {url.rpartition("/")[2] for url in inside.values()}) == 1:
        names = set(filter(NAME.fullmatch, ends))  # the urls include the system's name
        given = [_without_ending(each, *ends) for each in given]
    if not names or usable[0].as_of or (name is not None and name not in names):
        names |= await kept_systems([each.config() for each in usable], name)  # an attacker may have deleted it
    failed = [(each, search.trouble) for each, search in zip(usable, found, strict=True) if search.trouble]
    troubles = [Unknown(unreadable(each, trouble), trouble.hint) for each, trouble in failed]
    if name is None and len(names) == 1:
        return names.pop(), list(given)
    if name is not None and name in names:
        return name, list(given)
    if not names:
        raise await _nothing_found(usable, troubles)
    return _asked(names, name, troubles, dialogue), list(given)


async def _any_has(stores: Sequence[GivenStore], name: str) -> bool:
    """Decide whether a store has the system. After the first that has it, a silent one is not waited for."""
    tasks = [asyncio.create_task(has_system(each.config(), name)) for each in stores]
    try:
        for task in asyncio.as_completed(tasks):
            if await task is True:
                return True
        return False
    finally:
        await cancel_and_wait(*tasks)


def _without_ending(given: GivenStore, name: str) -> GivenStore:
    return given.changed(url=given.store.url.rstrip("/").removesuffix(f"/{name}"))


def why_unused(given: GivenStore) -> str:
    if given.store.folder is not None:
        return f"{given.address} is not the folder of a storage server"
    return f"{given.address} has no key in {' and '.join(variables_of(given.name))}"


def unreadable(given: GivenStore, answer: Unknown) -> str:
    """Describe a failure by the store's address: its name may be only its position on the command line."""
    is_refusal = answer.status in {401, 403} and given.secret is not None
    key = f" (its key is read from {' and '.join(variables_of(given.name))})" if is_refusal else ""
    return f"{given.address} {answer.reason.removeprefix(given.name).lstrip(': ')}{key}"


def _keys_hint(given: Sequence[GivenStore]) -> str:
    buckets = [each for each in given if each.store.folder is None]
    if not buckets:
        return "give the folder that `threefold up` served, such as OLD/storage/S1"
    pairs = "; ".join(f"{' and '.join(variables_of(each.name))} for {each.address}" for each in buckets)
    return f"check the addresses and the keys; a key that you do not type is read from {pairs}"


def _asked(names: set[str], wrong: str | None, troubles: Sequence[Unknown], dialogue: Dialogue) -> str:
    """Let a person choose. Raises BadInput without a terminal."""
    seen = f"the stores have {'the system' if len(names) == 1 else 'the systems'} {listed(names)}"
    seen = f"{seen}, and none named {wrong} was found" if wrong else seen
    seen += "".join(f"; {each.reason}" for each in troubles)
    if not dialogue.interactive:
        raise BadInput(seen, hint=f"name the one to bring back: --name {min(names)}")
    dialogue.say(f"{seen[0].upper()}{seen[1:]}.")
    while (answer := dialogue.ask("The system to bring back")) not in names:
        dialogue.say(f"Type one of: {listed(names, len(names))}")
    return answer


async def _nothing_found(usable: Sequence[GivenStore], troubles: Sequence[Unknown]) -> ThreefoldError:
    reasons = "; ".join(each.reason for each in troubles)
    if len(troubles) == len(usable):
        hints = [*dict.fromkeys(each.hint for each in troubles if each.hint), _keys_hint(usable)]
        return Unavailable(f"no store can be read, so what they hold is unknown: {reasons}", hint="; ".join(hints))
    where = " or ".join(dict.fromkeys(each.store.url for each in usable))
    if elsewhere := await systems_elsewhere([each.config() for each in usable]):
        return BadInput(
            f"no system is directly under {where}, but the buckets have {listed(elsewhere)}",
            hint="give that prefix in --store",
        )
    if troubles:
        return Unavailable(
            f"no system was found under {where} yet, and {reasons}",
            hint=f"try again when every store answers; {_keys_hint(usable)}",
        )
    return BadInput(
        f"no system was found under {where}",
        hint="compare the bucket, the prefix and the endpoint with the recovery sheet; if objects were deleted, see "
        "docs/howto/survive-an-attack.md",
    )


@dataclass(frozen=True, slots=True)
class Promotion:
    """The last switch that made another server the primary."""

    number: int
    site: str
    dsn: str


@dataclass(frozen=True, slots=True)
class StoredSystem:
    """What the stores say about a system, from which its folder can be set up again.

    ``settings.number`` is 0 if the stores have no settings: the tables are then made from the log. ``formats`` covers
    the stores that answer and have the log, by their given names. ``promotion`` is None until `with_last_switch`.
    ``sources`` gives the path from which each set of files was last stored, if it was read.
    """

    keyring: Keyring = field(repr=False)
    settings: StoredSettings
    formats: Mapping[str, Format]
    answering: tuple[str, ...]
    membership: Membership
    facts: ServerFacts
    promotion: Promotion | None
    sources: Mapping[str, str]
    warnings: tuple[str, ...]
    wrapped: tuple[bytes, ...] = ()  # the wrapped keys that are valid now
    failures: Mapping[str, Unknown] = field(default_factory=dict)  # of the stores that were asked in vain


async def read_system(
    given: Sequence[GivenStore], name: str, opener: Callable[[], Opener], clock: Clock, known: Keyring | None = None
) -> StoredSystem:
    """Open the keys with the passphrase or the shares, and read the system. Raises ThreefoldError.

    The ``known`` keys are used instead, unless the stores have a newer one.
    """
    async with AsyncExitStack() as closing:
        opened = _opened([each for each in given if not each.lacks_key], name, closing)
        answers = dict(zip(opened, await asyncio.gather(*map(holds_system, opened.values())), strict=True))
        holding = {each: opened[each] for each, answer in answers.items() if answer is True}
        replies = await asyncio.gather(*map(read_format_for_recovery, holding.values()))
        bodies = dict(zip(holding, replies, strict=True))
        answers |= {each: body for each, body in bodies.items() if isinstance(body, Unknown)}
        stores = {each: store for each, store in holding.items() if answers[each] is True}
        warnings = [_unusable(each, answers.get(each.name), name) for each in given if each.name not in stores]
        if not stores:
            raise Unavailable("; ".join(warnings), hint="run the command again when a store answers")
        keep_out_of_dumps()
        if known and await _has_all_keys(known, stores):
            keyring = known
        else:
            secret = opener()
            try:
                keyring = await unwrap_from_stores(stores, clock, secret)
            except WrongOpener:  # the passphrase may be newer than the time as of which the stores are read
                if not (present := [replace(one, as_of=None) for one in given if one.as_of and one.name in stores]):
                    raise
                keyring = await unwrap_from_stores(_opened(present, name, closing), clock, secret)
        newest = await read_newest(stores, keyring, name)
        addresses = {each.name: each.address for each in given}
        warnings += _doubts(newest, [each for each in stores if each not in newest.silent], addresses)
        vault = Vault(stores, keyring, clock)
        sources = {} if newest.settings else await _sources(stores, keyring, clock, warnings)
        settings = newest.settings or StoredSettings(name, await _tables_of_log(vault, sources))
        return StoredSystem(
            keyring,
            settings,
            classify_stores(bodies).members,
            tuple(stores),
            await _membership(stores, keyring),
            await facts_of_snapshot(vault, settings.superuser),
            None,
            sources,
            tuple(warnings),
            tuple(await valid_wrapped_keys(stores, keyring)),
            {each: answer for each, answer in answers.items() if isinstance(answer, Unknown)},
        )


async def read_settings(given: Sequence[GivenStore], reading: StoredSystem) -> StoredSettings | None:
    """Return the newest settings in these stores that the keys of an earlier ``reading`` open."""
    system = reading.settings.system
    async with AsyncExitStack() as closing:
        return (await read_newest(_opened(given, system, closing), reading.keyring, system)).settings


async def _has_all_keys(keyring: Keyring, stores: Mapping[str, ObjectStore]) -> bool:
    """Decide whether each store lists only wrapped keys whose master key is in the keyring."""
    listings = await asyncio.gather(*(list_keys(store, object_keys.WRAPPED) for store in stores.values()))
    return all(
        keys is not None and all(object_keys.wrapped_master_key_id(key) in keyring.ids for key in keys)
        for keys in listings
    )


async def with_last_switch(reading: StoredSystem, voters: Sequence[GivenStore], clock: Clock) -> StoredSystem:
    """Add the last fail-over, and the paths of the files at its site.

    ``voters``: the given stores that vote today. A store that was replaced knows no later switch.
    """
    async with AsyncExitStack() as closing:
        stores, warnings = _opened(voters, reading.settings.system, closing), list(reading.warnings)
        promotion, sources = await _promotion(stores, reading, clock, warnings), reading.sources
        if promotion and not sources:
            sources = await _sources(stores, reading.keyring, clock, warnings)
        return replace(reading, promotion=promotion, sources=sources, warnings=tuple(dict.fromkeys(warnings)))


def _opened(given: Sequence[GivenStore], system: str, closing: AsyncExitStack) -> dict[str, ObjectStore]:
    health = HealthBook(each.name for each in given)
    opened: dict[str, ObjectStore] = {
        each.name: ObservedStore(open_store(each.config(system)), SystemClock(), health) for each in given
    }
    for store in opened.values():
        closing.push_async_callback(store.close)
    return opened


def _unusable(given: GivenStore, answer: bool | Unknown | None, system: str) -> str:
    if answer is None:
        return why_unused(given)
    if isinstance(answer, Unknown):
        return f"{unreadable(given, answer)}; what it holds is unknown"
    return f"{given.address} answers, but does not have {system}: check its prefix"


def _doubts(newest: NewestSettings, answering: Sequence[str], addresses: Mapping[str, str]) -> list[str]:
    """Say why the settings may be outdated. Raises Unavailable if it is unknown whether there are any."""
    if newest.settings is None and newest.silent:
        raise Unavailable(
            f"cannot read the settings from {' and '.join(addresses[each] for each in newest.silent)}",
            hint="run the command again, or leave that store out",
        )
    doubts = [f"{addresses[each]} lacks the newest settings; another store has them" for each in newest.behind]
    doubts += [
        f"{addresses[each]} has an object that claims to be newer settings, and is damaged or forged; it is ignored"
        for each in newest.damaged
    ]
    if len(answering) < QUORUM:
        doubts.append("only one store was read, so newer settings and the last saves may be on the other two")
    return doubts


async def _membership(stores: Mapping[str, ObjectStore], keyring: Keyring) -> Membership:
    """The newest membership that any of the stores announces; one store is enough."""
    now = INITIAL_MEMBERSHIP
    while True:
        key = object_keys.announcement_key(now.generation + 1)
        found = find_announcement(await asyncio.gather(*(each.read(key) for each in stores.values())), key, keyring)
        if found is None:
            return now
        now = found


async def _promotion(
    stores: Mapping[str, ObjectStore], reading: StoredSystem, clock: Clock, warnings: list[str]
) -> Promotion | None:
    """Read the last fail-over. Adds a warning if there may have been one: its journal needs two stores."""
    listings = await asyncio.gather(*(store.list("switches", limit=1) for store in stores.values()))
    if not any(isinstance(page, Unknown) or page.objects for page in listings):
        return None
    if len(stores) >= QUORUM:
        journal = SwitchJournal(stores, reading.keyring, clock, primary_site="primary", membership=reading.membership)
        with suppress(ThreefoldError, TimeoutError):
            async with line_timeout(_JOURNAL_TIMEOUT_S, requests=3):
                switches = await journal.read()
            last = next((each for each in reversed(switches.all) if each.took_over), None)
            return Promotion(last.number, last.target, last.dsn or "") if last else None
    warnings.append(
        "the journal of switches was not read, so after a fail-over the folder names the wrong site; make it again "
        "from two stores before `threefold up`"
    )
    return None


async def _sources(
    stores: Mapping[str, ObjectStore], keyring: Keyring, clock: Clock, warnings: list[str]
) -> dict[str, str]:
    """Read the path of each stored set. Raises Unavailable."""
    found = {}
    for name in await stored_sets(stores, clock):
        catalogue = Catalogue(SetStores(stores, keyring, clock, name), chunks=False)
        try:
            await catalogue.load()
            found[name] = catalogue.source
        except (Damaged, NotFound, BadInput) as error:
            warnings.append(f"the path of the files {name} is unknown; add them to [[files]] ({error.message})")
        finally:
            catalogue.close()
    return {name: source for name, source in found.items() if source}


async def _tables_of_log(vault: Vault, sources: Mapping[str, str]) -> Tables:
    """Make settings from what the log of an earlier release says. It does not name the primary's host."""
    record = ServerRecord()
    for summary in (await vault.catalogue()).summaries[-1:]:
        with suppress(Damaged, NotFound):
            record = (await vault.any_revision(summary.id)).server or record
    databases = [each.name for each in record.databases]
    dsn = make_conninfo(
        host="127.0.0.1",
        port=record.value("port") or 5432,
        user=record.role or REPLICATION_USER,
        dbname="postgres" if "postgres" in databases or not databases else databases[0],
    )
    files = [{"name": name, "path": path} for name, path in sources.items()]
    return {"system": {"dsn": dsn}, "retention": {"pitr": _UNKNOWN_RETENTION}} | ({"files": files} if files else {})
