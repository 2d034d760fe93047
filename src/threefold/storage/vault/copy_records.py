"""The stored records about old copies: which snapshots are pinned, and where prune has left gaps in the log. Pure.

    documents/prune/{id}.pin-{snapshot}   a *pin*: the snapshot stays until the pin is removed
    documents/prune/{id}.unpin            the removal of the pin with that id
    documents/prune/{id}.gap              for each part of the log, the LSN from which it has no deliberate gap

They are documents (quorum/documents.py), so filling, scrub and locks treat them as such. Each key has one writer, and
has the form for which a full storage server opens its reserve. A removal is a record, because a deleted pin would stay
under a retention lock, and would come back from a store that was away.

A snapshot that begins before the end of the gaps is a *single moment*: it has only the log from its start to its stop.
Prune puts that record on two stores before it deletes. So any other missing segment is a loss.

Doubt keeps more. A listed pin counts even if it is unreadable. A removal or a gap counts only if it is authentic.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Final

from threefold.kernel.errors import BadInput, Unavailable
from threefold.kernel.lsn import Lsn
from threefold.kernel.majority import QUORUM, STORES
from threefold.storage.vault.manifest import Summary
from threefold.storage.vault.revisions import original

PREFIX: Final = "documents/prune"
_PIN_KEY: Final = re.compile(rf"{PREFIX}/([\w-]+)\.pin-([\w-]+)")
_REMOVAL: Final = ".unpin"
_GAP: Final = ".gap"

Holders = Mapping[str, Collection[str]]  # key → the stores that list it


@dataclass(frozen=True, slots=True)
class Pin:
    """Keeps ``snapshot``, in any revision, under a name. An unreadable pin has its ``id`` as its name."""

    id: str
    name: str
    snapshot: str

    @property
    def key(self) -> str:
        """Return the object key of the pin."""
        return f"{PREFIX}/{self.id}.pin-{self.snapshot}"

    @property
    def removal_key(self) -> str:
        """Return the object key of the record that ends the pin."""
        return f"{PREFIX}/{self.id}{_REMOVAL}"


@dataclass(frozen=True, slots=True)
class CopyRecords:
    """What the records say. Unless ``is_complete``, a store that does not answer may know more."""

    pins: tuple[Pin, ...] = ()  # oldest first
    removed: tuple[Pin, ...] = ()
    gap_ends: Mapping[int, Lsn] = field(default_factory=dict)  # by part of the log
    outdated: frozenset[str] = frozenset()  # the keys of the records that others replace
    is_complete: bool = True

    def applied(self, snapshot: Summary) -> Summary:
        """Return the summary of a manifest, marked as a single moment if a gap follows it."""
        return replace(snapshot, is_single=snapshot.wal_begin < self.gap_ends.get(snapshot.part, 0))

    def names_of(self, snapshot: str) -> list[str]:
        """Return the names under which a snapshot is pinned, sorted."""
        return sorted({each.name for each in self.pins if each.snapshot == original(snapshot)})

    def named(self, name: str) -> list[Pin]:
        """Return the pins with this name. A retry leaves several. Raises BadInput or Unavailable for none."""
        if found := [each for each in self.pins if each.name == name]:
            return found
        self.require_complete()
        names = ", ".join(sorted({each.name for each in self.pins}))
        hint = f"the pins are: {names}" if names else "no snapshot is pinned"
        raise BadInput(f"pin {name!r} not found", hint=hint)

    def require_complete(self) -> None:
        """Raise Unavailable if a record may be missing."""
        if not self.is_complete:
            raise Unavailable("too few stores return the pins and the log's gaps", hint="see `threefold store status`")


def gap_record(record_id: str, ends: Mapping[int, int]) -> tuple[str, dict[str, Any]]:
    """Return the key and the content of the record that the gaps of each part of the log end at these LSNs."""
    return f"{PREFIX}/{record_id}{_GAP}", {"ends": [[part, int(end)] for part, end in sorted(ends.items())]}


def interpret(holders: Holders, contents: Mapping[str, Mapping[str, Any]], listings: int) -> CopyRecords:
    """Combine the listed records, of which the authentic ones have ``contents``."""
    keys = filter(None, map(_PIN_KEY.fullmatch, sorted(holders)))
    pins = [Pin(key[1], contents.get(key[0], {}).get("name", key[1]), key[2]) for key in keys]
    gaps = {key: dict(content["ends"]) for key, content in contents.items() if key.endswith(_GAP)}
    parts = {part for each in gaps.values() for part in each}
    ends = {part: Lsn(max(each.get(part, 0) for each in gaps.values())) for part in parts}
    # A record replaces another only if every listing store has it, so that each store alone says the same.
    everywhere = {key for key in contents if len(holders[key]) >= max(listings, QUORUM)}
    outdated = {each.key for each in pins if each.removal_key in everywhere}
    if current := [key for key in gaps.keys() & everywhere if gaps[key] == ends]:
        # Only lower keys go. Otherwise two prunes could each delete the record on which the other one relies.
        outdated |= {key for key in gaps if key < max(current)}
    if listings >= STORES:
        outdated |= {key for key in contents if key.endswith(_REMOVAL)} - {each.removal_key for each in pins}
    return CopyRecords(
        pins=tuple(each for each in pins if each.removal_key not in contents),
        removed=tuple(each for each in pins if each.removal_key in contents),
        gap_ends=ends,
        outdated=frozenset(outdated),
    )
