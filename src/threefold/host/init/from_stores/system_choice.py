"""Decides which system of the given stores is meant. Its errors say what was seen, and never that data is lost."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Sequence

from threefold.host.init.for_database.dialogue import Dialogue
from threefold.host.init.from_stores.given import GivenStore
from threefold.kernel.errors import BadInput, ThreefoldError, Unavailable
from threefold.recover.attack.attack_evidence import kept_systems
from threefold.recover.before.find_systems import NAME, has_system, listed, search_store, systems_elsewhere
from threefold.settings.no_credentials import variables_of
from threefold.storage.stores.store import Unknown


async def choose_system(
    given: Sequence[GivenStore], name: str | None, dialogue: Dialogue
) -> tuple[str, list[GivenStore]]:
    """Return the system's name, and the stores with urls that end before it. Raises BadInput, Unavailable."""
    usable = [each for each in given if not each.lacks_key]
    if not usable:
        raise BadInput("no store can be opened: " + "; ".join(map(why_unused, given)), hint=_keys_hint(given))
    if name is not None and True in await asyncio.gather(*(has_system(each.config(), name) for each in usable)):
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


def _without_ending(given: GivenStore, name: str) -> GivenStore:
    return given.changed(url=given.store.url.rstrip("/").removesuffix(f"/{name}"))


def why_unused(given: GivenStore) -> str:
    if given.store.folder is not None:
        return f"{given.address} is not the folder of a storage server"
    return f"{given.address} has no key in {' and '.join(variables_of(given.name))}"


def unreadable(given: GivenStore, answer: Unknown) -> str:
    """Describe a failure by the store's address: its name may be only its position on the command line."""
    is_refusal = re.search(r"\b40[13]\b", answer.reason) and given.secret is not None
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
