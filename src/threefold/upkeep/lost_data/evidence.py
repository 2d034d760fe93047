"""Takes from the report of a scrub or a verification what the record of lost data needs."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from threefold.kernel.output.words import plural
from threefold.protect.reports.lost_data import DATABASE, FILES, INTACT, OTHER, RUN, STORE, Damage
from threefold.recover.verify_stored import VerifyReport, store_of
from threefold.storage.quorum.object_keys import EPOCHS, LOG, WAL
from threefold.storage.vault import manifest, pack
from threefold.upkeep.lost_data.loss_review import LossEvidence
from threefold.upkeep.scrub.scrub import ScrubReport

# A bad copy of these is no fault: a claim, seal or step of a switch still works, and an entry is soon replaced.
_HARMLESS: Final = (f"{LOG}/", f"{EPOCHS}/", "switches/", "files/runs/", "files/claims/", "files/journal/")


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
