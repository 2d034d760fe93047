"""The versions of an object in a store that keeps them, and which one it shows as of an earlier time. Pure."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final


@dataclass(frozen=True, slots=True)
class ObjectVersion:
    """One version of an object, or a delete marker. ``at`` is when it was written, by the store's clock."""

    key: str
    id: str
    at: datetime
    size: int = 0
    is_marker: bool = False
    is_current: bool = False
    is_multipart: bool = False  # then ``at`` may be the beginning of an upload that has ended weeks later


# The versions of one key, the oldest first. The last one is the current one.
History = tuple[ObjectVersion, ...]

# The stores' clocks differ, so their views of one time end at different moments. A late view could then lack the log
# entries that a trim has deleted, while an early view lacks the segment that replaced them. So a view ignores the
# deletions of its last minutes, as a store does that has missed them.
DELETION_MARGIN: Final = timedelta(minutes=15)

# A late view can show a manifest or a journal entry whose packs the early view has not received yet. So a view also
# shows the packs of the minutes after its end. An attacker cannot use that, because a pack is read only for the chunks
# that a shown object names, and each chunk is checked against its name.
_PACK_PREFIXES: Final = ("packs/", "files/packs/")
_WITHDRAWAL: Final = timedelta(minutes=1)


def with_true_dates(history: History) -> History:
    """Leave out the versions that came by a multipart upload, because AWS dates them by the upload's beginning.

    Threefold sends no such upload. A tool that copies a bucket does, so a pack's first version stays. It can change
    nothing, as a late pack cannot.
    """
    trusted = 1 if history and history[0].key.startswith(_PACK_PREFIXES) else 0
    return history[:trusted] + tuple(each for each in history[trusted:] if not each.is_multipart)


def version_as_of(history: History, moment: datetime, margin: timedelta = DELETION_MARGIN) -> ObjectVersion | None:
    """Return the version that a store shows as of ``moment``, or None if the key is absent then.

    That is the last one to arrive before ``moment``, unless it was deleted more than ``margin`` before. A pack may
    arrive up to ``margin`` later, so ``history`` has to include those versions.
    """
    shown = None
    is_deleted = False  # whether `shown` stays only because of the margin
    for each in history:
        if each.at >= moment:
            continue
        if each.is_marker:
            is_deleted = True
            # A snapshot that has lost a race with a prune withdraws its manifest at once, and lacks packs.
            is_withdrawn = shown is not None and each.key.startswith("snapshots/") and each.at - shown.at < _WITHDRAWAL
            if each.at < moment - margin or is_withdrawn:
                shown = None
        elif shown is None or not is_deleted or each.size >= shown.size:
            # The size keeps a seal from hiding the trimmed entry into whose slot a take-over has put it.
            shown = each
            is_deleted = False
    return shown or _late_pack(history, moment, margin)


def _late_pack(history: History, moment: datetime, margin: timedelta) -> ObjectVersion | None:
    """Return the first version that arrived within ``margin`` after ``moment``, if the object is a pack."""
    late = (each for each in history if moment <= each.at < moment + margin and not each.is_marker)
    return next((each for each in late if each.key.startswith(_PACK_PREFIXES)), None)
