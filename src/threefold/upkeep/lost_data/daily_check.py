"""The daily check for damage: a spot check, a scrub of its suspects, and the record of what is lost.

`of_scrub` and `of_verification` take from a report what the record of lost data needs.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from typing import Final

from threefold.kernel.errors import ThreefoldError
from threefold.kernel.output.progress import Progress
from threefold.kernel.output.words import plural
from threefold.protect.reports.lost_data import (
    DATABASE,
    FILES,
    INTACT,
    OTHER,
    RUN,
    STORE,
    Damage,
    read_integrity,
    record_integrity,
)
from threefold.recover.verify_stored import VerifyReport, store_of
from threefold.storage.quorum.object_keys import EPOCHS, LOG, WAL
from threefold.storage.stores.health import HealthBook
from threefold.storage.vault import manifest, pack
from threefold.storage.vault.chunk_store import Vault
from threefold.upkeep.lost_data.loss_review import ConfiguredSet, LossEvidence, review
from threefold.upkeep.scrub.scrub import Scrub, ScrubReport
from threefold.upkeep.scrub.spot_check import SpotCheck, SpotReport

# A bad copy of these is no fault: a claim, seal or step of a switch still works, and an entry is soon replaced.
_HARMLESS: Final = (f"{LOG}/", f"{EPOCHS}/", "switches/", "files/runs/", "files/claims/", "files/journal/")

_BYTES_PER_SECOND: Final = 20e6  # from each store, as in the monthly scrub
# The healers end the loss itself within minutes. This stays until a person or the monthly job runs a scrub.
_COMMON_CAUSE: Final = Damage(
    "the same objects were damaged on all stores, as by a program with this site's keys",
    found_by="scrub",
    remedy="look for an attacker (docs/howto/survive-an-attack.md); `threefold store scrub` then ends this warning",
)


def of_scrub(report: ScrubReport, only: str | None, *, ends_findings: bool = True) -> LossEvidence:
    """Return what a scrub has found, or a repair of the store ``only``.

    Without ``ends_findings``, the result only adds to the record.
    """
    lost = _by_subject(key for key in report.lost if " " not in key)  # a sentence says that the log is unreadable
    results = {}
    if others := lost.get(OTHER):
        results[OTHER] = Damage(f"no store has an intact copy of {_named(others)}", found_by="scrub")
    defects = [each for each in report.unmended if each.what in {"missing", "damaged"} and each.key not in report.lost]
    for store in {each.store for each in defects}:
        if keys := [each.key for each in defects if each.store == store and not each.key.startswith(_HARMLESS)]:
            results[STORE + store] = Damage(f"the scrub could not repair {_named(keys)} on {store}", found_by="scrub")
    is_complete = ends_findings and only is None and not report.away
    return LossEvidence(lost, results, ("scrub", "verify") if is_complete else (), is_complete and not report.resumed)


def of_verification(report: VerifyReport, *, deep: bool) -> LossEvidence:
    """Return what `threefold verify` has found. Missing copies are left out, because the DRaaS server makes them."""
    results = {
        STORE + store_of(each): Damage(f"{store_of(each)} has a damaged copy of {each.subject}", found_by="verify")
        for each in report.problems
        if each.kind == "copy-damaged" and each.subject not in report.lost
    }
    if report.wal_end is not None:
        results[f"{RUN}verify"] = INTACT
    has_read_all = deep and all(each.kind != "copy-unknown" for each in report.problems)
    return LossEvidence(_by_subject(report.lost), results, ("verify",) if has_read_all else ())


def _by_subject(keys: Iterable[str]) -> dict[str, list[str]]:
    """Group the keys of lost objects by the subject of the record that they belong to."""
    found: dict[str, list[str]] = {}
    for key in keys:
        subject = OTHER
        match key.split("/"):
            case ["files", _, name, *_]:
                subject = FILES + name
            case [prefix, *_] if prefix in {pack.PREFIX, manifest.PREFIX, WAL}:
                subject = DATABASE
        found.setdefault(subject, []).append(key)
    return found


def _named(keys: list[str]) -> str:
    """Name the first key, and count the others."""
    return keys[0] + (f" and {plural(len(keys) - 1, 'other object')}" if keys[1:] else "")


async def check_for_damage(
    vault: Vault, health: HealthBook, progress: Progress, warn: Callable[[str], None], sets: Collection[ConfiguredSet]
) -> SpotReport | None:
    """Look for damaged objects, repair their copies, and record what all stores have lost.

    A failure does not fail the command that has other work: ``warn`` gets the reason, and the result is None.
    """
    try:
        known_lost = await _recorded_as_lost(vault)
        found = await SpotCheck(vault.stores, vault.keyring, vault.clock, progress).run(known_lost)
        if not found.suspects:
            return found
        report = await _scrub(vault, health, progress).verify(found.suspects)
        evidence = of_scrub(report, None, ends_findings=False)
        newly_damaged = await review(vault, warn, evidence, sets)
        if newly_damaged.intersection(evidence.lost) - {OTHER}:
            await record_integrity(vault.stores, vault.keyring, vault.clock, {OTHER: _COMMON_CAUSE})
            warn(_COMMON_CAUSE.current)
            found.needs_scrub = len(known_lost.union(report.lost)) > 1
    except ThreefoldError as error:
        warn(f"cannot check the stored objects for damage: {error.message}")
        return None
    return found


async def scrub_all(
    vault: Vault, health: HealthBook, progress: Progress, warn: Callable[[str], None], sets: Collection[ConfiguredSet]
) -> None:
    """Find the losses that a spot check has missed. This can take days, so call it after the other work."""
    try:
        report = await _scrub(vault, health, progress).run_pass(fresh=True)
        await review(vault, warn, of_scrub(report, None, ends_findings=False), sets)
    except ThreefoldError as error:
        warn(f"cannot verify all stored objects: {error.message}")


def _scrub(vault: Vault, health: HealthBook, progress: Progress) -> Scrub:
    """Prepare one run of the scrub."""
    return Scrub(vault.stores, vault.keyring, vault.clock, health, progress, bytes_per_second=_BYTES_PER_SECOND)


async def _recorded_as_lost(vault: Vault) -> set[str]:
    """Return the keys of the needed objects that are known to be damaged on every store. Raises Unavailable."""
    record = await read_integrity(vault.stores, vault.keyring)
    return {key for damage in record.subjects.values() for key in damage.keys}
