"""The daily check for damage: a spot check, a scrub of its suspects, and the record of what is lost."""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Final

from threefold.kernel.errors import ThreefoldError
from threefold.kernel.output.progress import Progress
from threefold.protect.reports.lost_data import OTHER, Damage, read_integrity, record_integrity
from threefold.storage.stores.health import HealthBook
from threefold.storage.vault.chunk_store import Vault
from threefold.upkeep.lost_data.evidence import of_scrub
from threefold.upkeep.lost_data.loss_review import ConfiguredSet, review
from threefold.upkeep.scrub.scrub import Scrub
from threefold.upkeep.scrub.spot_check import SpotCheck, SpotReport

_BYTES_PER_SECOND: Final = 20e6  # from each store, as in the monthly scrub
# The healers end the loss itself within minutes. This stays until a person or the monthly job runs a scrub.
_COMMON_CAUSE: Final = Damage(
    "the same objects were damaged on all stores, as by a program with this site's keys",
    found_by="scrub",
    remedy="look for an attacker (docs/howto/survive-an-attack.md); `threefold store scrub` then ends this warning",
)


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
