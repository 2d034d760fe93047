"""The result of a scrub or repair in plain text. `threefold store` and the console show these words."""

from __future__ import annotations

from datetime import datetime

from threefold.kernel.errors import Damaged
from threefold.kernel.output.words import duration, moment, plural
from threefold.upkeep.scrub.scrub import ScrubReport
from threefold.upkeep.scrub.scrub_record import ScrubRecord


def verdict(report: ScrubReport, only: str | None) -> str:
    """Sum up for the user what a scrub or repair has found. ``only`` names the store of a repair."""
    away = f"Incomplete: {' and '.join(report.away)} could not be read. " if report.away else ""
    if report.unmended:
        return f"{away}{plural(len(report.unmended), 'object')} could not be repaired."
    if away:
        return f"{away}The objects that were read are intact."
    text = "All objects are intact" if only is None else f"{only} has everything that the other stores have"
    return f"{text} ({duration(report.seconds)})."


def last_scrub(record: ScrubRecord) -> str:
    """Say in one line when the last scrub started, and whether it finished."""
    if not record.run:
        return "No scrub yet. To verify everything: threefold store scrub"
    started = f"Last scrub started {moment(datetime.fromisoformat(record.started))}"
    if not record.finished:
        reached = record.prefix or record.after.partition("/")[0]
        return f"{started}, not finished{f': it has reached {reached}/' if reached else ''}."
    return f"{started}, finished without {' and '.join(record.away)}." if record.away else f"{started}, finished."


def loss(report: ScrubReport) -> Damaged:
    """Build the error for a scrub that found lost objects, with a hint on what can still be recovered."""
    named = ", ".join(report.lost[:3]) + (f" and {len(report.lost) - 3} more" if len(report.lost) > 3 else "")
    point = report.newest_point
    if all(key.startswith("documents/") for key in report.lost):
        has_erasures = any(key.startswith("documents/erasures/") for key in report.lost)
        effect = "a running CRM stores a missing erasure again" if has_erasures else "recovery is not affected"
        hint = f"{effect}; if this key file is up to date, delete the damaged documents by hand"
    elif all(key.startswith("files/") for key in report.lost):
        hint = (
            "the database is not affected; the files agent stores the present files again, and `threefold list` "
            "shows which moments are gone"
        )
    elif point is None and not report.away:
        hint = "a running system stores again what production still has; `threefold list` shows which moments are gone"
    elif point is None:
        hint = "if a store is unavailable, bring it back and run `threefold store scrub` again"
    else:
        hint = (
            f"the newest point that can still be recovered is {point.lsn}, from snapshot {point.snapshot}: "
            f"`threefold recover --to {point.lsn} --snapshot {point.snapshot}`; a running system stores again what "
            "production still has"
        )
    stores = "store that answered" if report.away else "store"
    return Damaged(f"no {stores} has an intact copy of {named}", hint=hint)
