"""Decides which versions count, and which objects Threefold has deleted itself. Pure; this is the safety argument.

- **The oldest authentic version is the right one.** Threefold creates each object once (invariant 2), and an attacker
  can only add newer versions. A newer one can be authentic too: a seal that another store has in the same slot, or the
  wrapped key of an old passphrase.
- **A key without an authentic version gets a delete marker.** No writer of this system has created it. A false seal or
  a false claim would otherwise stop the readers.
- **No version is removed.** A wrong decision can be corrected by another run.
- **What Threefold has deleted stays deleted**: entries that a segment covers (`SegmentCover`), objects that a prune has
  deleted (`Prunes`), and wrapped keys that a newer one replaces (`replaced_wrapped_keys`). Authentic objects prove each
  of these. In doubt an object comes back, and the next trim or prune deletes it again.

The stores' timestamps only order versions, and keep objects deleted that are unlocked and named by an authentic intent.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import Final, NamedTuple

from threefold.kernel.crypto import wrapped_keys
from threefold.kernel.crypto.keys import Keyring
from threefold.storage.quorum.log_parts import part_of
from threefold.storage.quorum.objects import Header
from threefold.storage.quorum.obsolete_keys import obsolete_keys_in
from threefold.storage.stores.object_version import History, ObjectVersion

MAX_UNUSED_EPOCHS: Final = 100  # a reader passes so many claims without a log in a moment
_MAX_PRUNE: Final = timedelta(days=1)  # then the next prune removes the intent of a killed one


class Authentic(NamedTuple):
    """A version that has passed its verification."""

    version: ObjectVersion
    body: bytes


def from_moment(history: History, since: datetime | None) -> History:
    """Cut a key's history to the version that was current at ``since``, and all later ones."""
    earlier = [place for place, each in enumerate(history) if since is not None and each.at < since]
    return history[max(earlier, default=0) :]


def contents(history: History) -> list[ObjectVersion]:
    """Return the versions of a key that are not delete markers, the oldest first."""
    return [each for each in history if not each.is_marker]


def is_untouched(history: History) -> bool:
    """Decide whether the key was written once, and never deleted."""
    return len(history) == 1 and not history[0].is_marker


def was_deleted(history: History) -> bool:
    """Decide whether the key was deleted at any time, even if it was written again later."""
    return any(each.is_marker for each in history)


@dataclass(slots=True)
class SegmentCover:
    """How far the segments of one store reach. Entries before that are trimmed (quorum/trim.py), and not read."""

    first_slots: dict[int, int] = field(default_factory=dict)  # by epoch: the first slot that a reader needs
    newest_epochs: dict[int, int] = field(default_factory=dict)  # by part of the log

    def add(self, segment: Header) -> None:
        """Record the epoch and slot up to which this segment covers the entries of the log."""
        part = part_of(segment.timeline)
        self.first_slots[segment.epoch] = max(segment.slot, self.first_slots.get(segment.epoch, 0))
        self.newest_epochs[part] = max(segment.epoch, self.newest_epochs.get(part, 0))

    def covers_epoch_of(self, entry: Header) -> bool:
        """Decide whether segments cover the entry's whole epoch: its part has a segment of a later epoch."""
        return entry.epoch < self.newest_epochs.get(part_of(entry.timeline), 0)


@dataclass(slots=True)
class Prunes:
    """The times during which a prune was deleting each key, by its delete intents (vault/delete_intents.py)."""

    periods: dict[str, list[tuple[datetime, datetime]]] = field(default_factory=dict)

    def add(self, intent: History, written: ObjectVersion, keys: Iterable[str]) -> None:
        """Record that a prune was deleting ``keys`` from the writing of its intent until the intent's removal.

        The period lasts at most `_MAX_PRUNE`.
        """
        later = intent[intent.index(written) :]
        end = min([written.at + _MAX_PRUNE, *(each.at for each in later if each.is_marker)])
        for key in keys:
            self.periods.setdefault(key, []).append((written.at, end))

    def deleted_versions(self, history: History) -> list[ObjectVersion]:
        """Return the versions of a key that lie below a delete marker from the time of a prune of that key.

        The prune may have deleted them. It has not if one of them is locked: an intent also names spared keys.
        """
        periods = self.periods.get(history[0].key, ())
        for place, each in enumerate(history):
            if each.is_marker and any(begin <= each.at <= end for begin, end in periods):
                return contents(history[:place])
        return []


def replaced_wrapped_keys(found: Sequence[Authentic], keyring: Keyring) -> dict[str, datetime]:
    """Return the wrapped keys that a newer one replaces, each with the time of the replacement.

    The result includes their copies under other names.
    """
    replaced: dict[str, datetime] = {}
    for newer in sorted(found, key=lambda each: each.version.at, reverse=True):
        replaced |= dict.fromkeys(obsolete_keys_in([(newer.version.key, newer.body)], keyring), newer.version.at)
    old_bodies = {
        body: replaced[version.key]
        for version, body in found
        if version.key in replaced
        and version.at <= replaced[version.key]
        and version.key not in wrapped_keys.describe(body).replaces
    }
    copies = {version.key: old_bodies[body] for version, body in found if body in old_bodies}
    return copies | replaced


def last_unbroken_claim(claims: Collection[int], started: int) -> int:
    """Return the last epoch of the consecutive claims after ``started``.

    ``started`` is the highest epoch with an authentic object. Writers skip no number (quorum/claim.py), but a store
    that was away lacks some. So a claim is false only if it is more than `MAX_UNUSED_EPOCHS` above the result.
    """
    while started + 1 in claims:
        started += 1
    return started
