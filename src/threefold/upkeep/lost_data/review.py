"""Brings the record of lost data up to date after a scrub, a verification or a snapshot."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Protocol

from threefold.kernel.errors import ThreefoldError, Unavailable
from threefold.protect.files.restoring.lost_content import assess_set
from threefold.protect.reports.files_beacon import find_agent
from threefold.protect.reports.lost_data import DATABASE, FILES, INTACT, RUN, Damage, read_integrity, record_integrity
from threefold.storage.files.set_stores import SetStores, stored_sets
from threefold.storage.vault.chunk_store import Vault
from threefold.upkeep.lost_data.database import assess_database


@dataclass(frozen=True, slots=True)
class Evidence:
    """What a command has found (evidence.py).

    ``lost`` has, by subject, the keys of which no store had an intact copy. ``results`` is recorded as it is.
    ``replaces`` names the commands whose earlier results it has checked again. With ``is_complete``, it has read every
    copy of every object.
    """

    lost: Mapping[str, Collection[str]] = field(default_factory=dict)
    results: Mapping[str, Damage] = field(default_factory=dict)
    replaces: Collection[str] = ()
    is_complete: bool = False


class ConfiguredSet(Protocol):
    """A set of files in the settings."""

    @property
    def name(self) -> str:
        """Return the name of the set."""

    @property
    def standby(self) -> str:
        """Return the standby name of its agent."""


async def review(
    vault: Vault, warn: Callable[[str], None], evidence: Evidence | None = None, sets: Collection[ConfiguredSet] = ()
) -> set[str]:
    """Assess the database and each set of files, record the results, and return the subjects with new damage.

    A failure does not fail the command that has done its own work: ``warn`` gets the reason.
    """
    evidence = evidence or Evidence()
    try:
        before = await read_integrity(vault.stores, vault.keyring)
        found = {name: INTACT for name, each in before.subjects.items() if each.found_by in evidence.replaces}
        found |= evidence.results
        reported = await _reported_as_stored(vault, sets)
        stored = {FILES + name for name in await stored_sets(vault.stores, vault.clock)}
        if sets:  # forget a set that is neither in the settings nor in the stores
            known = stored | {FILES + each.name for each in sets}
            found |= {name: INTACT for name in before.subjects.keys() - known if name.startswith(FILES)}
        for subject in (DATABASE, *sorted(stored | reported)):
            found[subject] = await _assess(vault, subject, before.of(subject), evidence, was_stored=subject in reported)
        # An unchanged result is left out, because a healer may have recorded a newer one meanwhile.
        if changed := {subject: damage for subject, damage in found.items() if damage != before.of(subject)}:
            await record_integrity(vault.stores, vault.keyring, vault.clock, changed)
    except ThreefoldError as error:
        warn(f"cannot record for `threefold status` whether stored data is lost: {error.message}")
        return set()
    return {subject for subject, damage in changed.items() if damage != INTACT}


async def record_failed_run(vault: Vault, command: str, error: ThreefoldError) -> None:
    """Record that a scrub or a verification could not read what is stored, until a later one can.

    If the stores take no record either, their outage is reported anyway.
    """
    damage = Damage(f"the last {command} could not read what is stored ({error.message})", found_by=command)
    with suppress(ThreefoldError):
        await record_integrity(vault.stores, vault.keyring, vault.clock, {RUN + command: damage})


async def _reported_as_stored(vault: Vault, sets: Collection[ConfiguredSet]) -> set[str]:
    """Return the subjects of the sets of which the agent's beacon counts stored files."""
    names: set[str] = set()
    for standby in {each.standby for each in sets}:
        agent, _ = await find_agent(vault.stores, vault.keyring, standby)
        if agent:
            names.update(each.name for each in agent.sets if each.files)
    return {FILES + each.name for each in sets if each.name in names}


async def _assess(vault: Vault, subject: str, before: Damage, evidence: Evidence, *, was_stored: bool) -> Damage:
    """Find out what one subject has lost. If the stores cannot tell, a lost object counts as needed now."""
    lost = evidence.lost.get(subject, ())
    suspects = {*lost} if evidence.is_complete else {*lost, *before.keys}
    try:
        if subject == DATABASE:
            return await assess_database(vault, before, suspects)
        stores = SetStores(vault.stores, vault.keyring, vault.clock, subject.removeprefix(FILES))
        return await assess_set(stores, before, suspects, was_stored=was_stored)
    except Unavailable:
        if not lost:
            return before
        cause = f"no store that answers has an intact copy of {min(lost)}"
        return replace(before, current=cause, keys=tuple(sorted(suspects)))
