"""Decides how to repair one object, given each store's copy. Pure; this is the safety argument of scrub and repair.

Creating a missing copy is safe, because a create never overwrites anything. Replacing a damaged copy is riskier: after
the delete, the key looks absent on that store until the good copy is written. The rules that keep this safe:

- Invariants 1 and 2: a settled object must never look absent on two stores. A copy is replaced only while two *other*
  stores hold an intact copy, verified just before. Any process that queries two stores then meets at least one intact
  copy: a reader finds the entry (quorum/read_procedure.py accepts an entry that any store holds), a take-over adopts it
  (quorum/takeover.py), and the segment search finds the segment (it needs two stores to conclude "absent"). So the gap
  has the effect of one unavailable store. There is no conflict with a leader that appends: only slots that counted
  before the scrub began are changed, and their bytes are fixed. If a take-over writes a seal into the gap, that seal
  only replaces a third copy. If a trim happens in between, the new copy is an entry that a segment covers, which no
  reader uses.
- Invariant 4: a repair deletes no seal. A damaged object does not show whether it was a seal. A seal has exactly
  `SEAL_BYTES`, and damage does not make it longer. So in log/ only longer objects are replaced, and only in a slot
  whose entry counts. Any other damage there is reported. A damaged seal still works: no writer can create in its slot.
- Claims (epochs/) and the steps of switches (switches/) are never deleted, because another process could then win the
  same claim or step again. A third copy is made only if two stores hold identical copies, so that a repair never
  decides the outcome.
- Membership announcements (members/) are copied from any store that has an intact one: they are written after the
  change has begun, and a copy only informs one more store. A damaged one is never deleted. A process that decided
  something on two stores then queries them for an announcement (quorum/announcements.py). It treats a damaged one as
  "no answer", but an absent one as "nothing has changed". During the gap, the store queried could be one of the two
  that remain members.
- Declarations (degraded/) are copied from any store that has an intact one, because a reader accepts one from any
  store. Their copies may differ in nonce and time. A damaged one still declares by its key, so none counts as lost.
- Documents (documents/) are compared by their decrypted bodies. The body that two stores hold is copied. One that only
  one store holds is copied if all stores have answered: readers and writers then choose it too
  (quorum/document_procedures.py). An intact copy with another body is left alone.
- The application's files (files/): a claim is copied from any store, and never deleted. In a slot of their journal, the
  entry counts unless two stores hold a seal. A single seal is copied only if no other store can have the entry. A
  damaged copy is replaced only by an entry, and only if it is longer than a seal. Manifests and packs are like packs/.
- Invariant 5: only a damaged copy is deleted, and only if two other stores hold the object.
- Invariant 6: only verified objects are copied. Damage is confirmed by a second read before it is acted on (repair.py).
- Invariant 7: the copy on a store that did not answer is unknown, neither present nor absent. It is not changed.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import Enum
from typing import Final

from threefold.kernel.majority import QUORUM, STORES
from threefold.storage.files import set_keys
from threefold.storage.quorum import object_keys
from threefold.storage.quorum.degraded import DEGRADED
from threefold.storage.quorum.document_procedures import winning_digest
from threefold.storage.quorum.objects import SEAL_BYTES
from threefold.storage.quorum.validation import EntryFilter

SWITCHES: Final = "switches"
FILES_SEAL_BYTES: Final = 100  # at most; an entry of the files' journal is longer
IN_A_SEGMENT: Final = "not needed: a segment holds its bytes"

_NEVER_DELETED: Final = {
    object_keys.EPOCHS: "claims are never deleted, and a damaged one counts as a claim",
    SWITCHES: "steps of a switch are never deleted, and a damaged one counts as taken",
    object_keys.FORMAT: "the store does not vote while this object is damaged; to refill it, delete the object by hand",
}
_DAMAGED_ANNOUNCEMENT: Final = (
    "a membership announcement is not deleted while a process may query it: when the settings on every machine name "
    "the current stores, delete it there by hand and scrub again"
)
_MAY_BE_A_SEAL: Final = "it may be a seal: seals are never deleted, and a damaged seal still blocks its slot"


class CopyState(Enum):
    """What a read has shown about one store's copy of an object."""

    WHOLE = "whole"
    DAMAGED = "damaged"
    ABSENT = "absent"
    UNKNOWN = "unknown"


@dataclass(frozen=True, slots=True)
class ObjectCopy:
    """The state of one store's copy. ``entry``: the copy is an intact entry, not a seal."""

    state: CopyState
    size: int = 0
    digest: bytes = b""
    entry: bool = False
    why: str = ""


@dataclass(frozen=True, slots=True)
class LogFacts:
    """Facts about the log, read before the scrub began. They stay true while the log grows.

    ``covered``: entries below this (epoch, slot) are in segments. Of these, only slot 0 of the ``kept`` epochs is
    needed. ``earlier``: for each earlier part of the log, the epoch that ended it and its own ``covered``.
    """

    counts: EntryFilter
    newest_epoch: int
    covered: tuple[int, int] = (0, 0)
    kept: frozenset[int] = frozenset()
    earlier: tuple[tuple[int, tuple[int, int]], ...] = ()

    def is_covered(self, at: tuple[int, int]) -> bool:
        """Decide whether a segment holds the bytes of this (epoch, slot), so that the slot is not needed."""
        own = next((covered for ended_by, covered in self.earlier if at[0] < ended_by), self.covered)
        return at < own and not (at[1] == 0 and at[0] in self.kept)


@dataclass(slots=True)
class RepairPlan:
    """How to repair one object; the tuples hold store names. The caller does ``copy_to`` first, then ``replace``.

    ``why``: for the other stores, the reason why nothing is done.
    """

    missing: tuple[str, ...] = ()
    damaged: tuple[str, ...] = ()
    unknown: tuple[str, ...] = ()
    copy_to: tuple[str, ...] = ()
    replace: tuple[str, ...] = ()
    why: dict[str, str] = field(default_factory=dict)
    lost: bool = False  # every store answered, and none has an intact copy

    @property
    def fine(self) -> bool:
        """Return whether there is nothing to repair or report: no copy is missing, damaged or unknown."""
        return not (self.missing or self.damaged or self.unknown)


def prefix_of(key: str) -> str:
    """Return the first component of an object key, such as "packs"."""
    return key.partition("/")[0]


def position_of(key: str) -> tuple[int, int] | None:
    """Return the (epoch, slot) of a key in log/, or None if the key has another form."""
    parts = key.split("/")
    try:
        return (int(parts[1], 16), int(parts[2], 16)) if len(parts) == 3 else None
    except ValueError:
        return None


def plan_repair(
    key: str, copies: Mapping[str, ObjectCopy], log: LogFacts | None, *, replaced: bool = False
) -> RepairPlan:
    """Decide which copies of one object to create or replace, by the rules for its kind of object.

    ``log`` is None if the log could not be read: then nothing in log/ is changed. ``replaced`` says that the object is
    a wrapped key that a newer one replaces. It is being removed, so it is not restored.
    """
    if replaced:
        return RepairPlan(unknown=_stores_in_state(copies, CopyState.UNKNOWN))
    prefix = prefix_of(key)
    if prefix == object_keys.LOG:
        return _in_log(key, copies, log)
    if prefix in _NEVER_DELETED:
        return _copy_if_two_agree(copies, _NEVER_DELETED[prefix])
    if prefix == object_keys.FILES:
        return _in_files(key, copies)
    rules = {
        object_keys.MEMBERS: _announcement,
        object_keys.DOCUMENTS: _document,
        object_keys.WRAPPED: _wrapped_key,
        DEGRADED: _declaration,
    }
    return rules.get(prefix, _content)(copies)


def _content(copies: Mapping[str, ObjectCopy]) -> RepairPlan:
    """Plan the repair of an object that is verified by its content, so that any intact copy may be copied."""
    found = _new_decision(copies)
    whole = _stores_in_state(copies, CopyState.WHOLE)
    found.missing = _stores_in_state(copies, CopyState.ABSENT)
    if not whole:
        found.lost = not found.unknown
        found.why = dict.fromkeys((*found.missing, *found.damaged), "no store that answers has it whole")
        return found
    found.copy_to = found.missing
    _replace(found, len(whole) + len(found.copy_to), found.damaged)
    return found


def document_sources(copies: Mapping[str, ObjectCopy]) -> list[str]:
    """Return the stores that hold the winning body of a document, from which a repair may copy."""
    whole = {name: copy.digest for name, copy in copies.items() if copy.state is CopyState.WHOLE}
    winner = winning_digest(list(whole.values()))
    return [name for name, digest in whole.items() if digest == winner]


def _document(copies: Mapping[str, ObjectCopy]) -> RepairPlan:
    """Plan the repair of a document. A body that only one store holds is copied only if all stores answer."""
    sources = document_sources(copies)
    found = _new_decision(copies)
    if not sources and not found.damaged:
        return found  # it was removed after the listing
    if len(sources) == 1 and len(copies) - len(found.unknown) < STORES:
        found.missing = _stores_in_state(copies, CopyState.ABSENT)
        why = "only one store that answers has it intact: it is copied when all stores answer"
        found.why = dict.fromkeys((*found.missing, *found.damaged), why)
        return found
    return _content({name: copy for name, copy in copies.items() if name in sources or not copy.digest})


def is_file_slot(key: str) -> bool:
    """Decide whether the key names a slot in the journal of the application's files."""
    return key.startswith(f"{set_keys.PREFIX}/{set_keys.JOURNAL}/")


def slot_sources(copies: Mapping[str, ObjectCopy]) -> list[str]:
    """Return the stores with the copy that counts in a slot of the files' journal.

    Seals count if two stores hold one. Otherwise the entry counts, and a single seal only if no store returns an entry.
    """
    whole = _stores_in_state(copies, CopyState.WHOLE)
    seals = [name for name in whole if not copies[name].entry]
    if len(seals) >= QUORUM:
        return seals
    entries = [name for name in whole if copies[name].entry]
    return entries or seals


def _in_files(key: str, copies: Mapping[str, ObjectCopy]) -> RepairPlan:
    """Plan the repair of an object of the application's files. Its claims and runs are never replaced."""
    parsed = set_keys.parse(key)
    if parsed is None:
        return RepairPlan()  # of a later version
    if parsed.kind == set_keys.JOURNAL:
        return _file_slot(copies)
    found = _content(copies)
    if parsed.kind in {set_keys.RUNS, set_keys.CLAIMS}:
        found.replace = ()
        found.lost = False
        found.why |= dict.fromkeys(found.damaged, _NEVER_DELETED[object_keys.EPOCHS])
    return found


def _file_slot(copies: Mapping[str, ObjectCopy]) -> RepairPlan:
    """Plan the repair of a slot in the files' journal, without deleting a seal or overruling an entry."""
    sources = slot_sources(copies)
    found = _content({name: copy for name, copy in copies.items() if name in sources or not copy.digest})
    if not sources:
        return found
    is_entry = copies[sources[0]].entry
    found.replace = tuple(name for name in found.replace if is_entry and copies[name].size > FILES_SEAL_BYTES)
    found.why = {name: _MAY_BE_A_SEAL for name in found.damaged if name not in found.replace} | found.why
    unknown = len(copies) - len(found.unknown) < STORES
    damaged_entry = any(copies[name].size != copies[sources[0]].size for name in found.damaged)
    is_single_seal = not is_entry and len(sources) < QUORUM
    if is_single_seal and (unknown or damaged_entry):  # a second seal would overrule an entry that may be confirmed
        found.copy_to = ()
        found.lost = not unknown
        found.why |= dict.fromkeys(found.missing, "one store has a seal, and another may have an entry")
    return found


def _announcement(copies: Mapping[str, ObjectCopy]) -> RepairPlan:
    """Plan the repair of a membership announcement: it is copied to stores that lack it, and never deleted."""
    found = _content(copies)
    found.replace = ()
    found.why |= dict.fromkeys(found.damaged, _DAMAGED_ANNOUNCEMENT)
    return found


def _declaration(copies: Mapping[str, ObjectCopy]) -> RepairPlan:
    """Plan the repair of a declaration of reduced durability. No recovery point is lost with its content."""
    found = _content(copies)
    found.lost = False
    return found


def _wrapped_key(copies: Mapping[str, ObjectCopy]) -> RepairPlan:
    """Plan the repair of a wrapped key, whose copies can only be compared."""
    return _content(_mark_minority_damaged(copies))


def _in_log(key: str, copies: Mapping[str, ObjectCopy], log: LogFacts | None) -> RepairPlan:
    """Plan the repair of a slot of the log.

    An entry that counts and is in no segment yet is restored. A seal of an earlier epoch is copied to stores that lack
    it. A damaged copy that may be a seal is only reported.
    """
    found = _new_decision(copies)
    at = position_of(key)
    if log is None or at is None:
        why = "the log is unreadable, so the correct content of this slot is unknown" if at else "unknown key format"
        found.why = dict.fromkeys(found.damaged, why)
        return found
    if not log.counts(*at):
        found.why = dict.fromkeys(found.damaged, _MAY_BE_A_SEAL)
        epoch, _ = at
        has_seal = any(copy.state is CopyState.WHOLE and not copy.entry for copy in copies.values())
        if epoch < log.newest_epoch and has_seal:
            found.missing = found.copy_to = _stores_in_state(copies, CopyState.ABSENT)
        return found
    if log.is_covered(at):
        found.why = dict.fromkeys(found.damaged, IN_A_SEGMENT)
        return found
    entries = [name for name, copy in copies.items() if copy.state is CopyState.WHOLE and copy.entry]
    found.missing = _stores_in_state(copies, CopyState.ABSENT)
    if not entries:
        found.lost = not found.unknown and bool(found.damaged)
        found.why = dict.fromkeys((*found.missing, *found.damaged), "no store that answers has it whole")
        return found
    if len({copies[name].digest for name in entries}) > 1:
        found.why = dict.fromkeys(copies, "two stores hold different entries: change nothing and report this as a bug")
        found.damaged = tuple(copies)
        return found
    found.copy_to = found.missing
    found.why = {name: _MAY_BE_A_SEAL for name in found.damaged if copies[name].size <= SEAL_BYTES}
    _replace(found, len(entries) + len(found.copy_to), [name for name in found.damaged if name not in found.why])
    return found


def _copy_if_two_agree(copies: Mapping[str, ObjectCopy], why: str) -> RepairPlan:
    """Plan the repair of an object that is never deleted: copy it only if two stores hold identical copies.

    ``why`` is the reason that is reported for a damaged copy.
    """
    found = _new_decision(copies)
    found.why = dict.fromkeys(found.damaged, why)
    if _majority_digest(copies):
        found.missing = found.copy_to = _stores_in_state(copies, CopyState.ABSENT)
    return found


def _mark_minority_damaged(copies: Mapping[str, ObjectCopy]) -> dict[str, ObjectCopy]:
    """Treat a wrapped key that differs from two identical copies as damaged: it cannot be opened without its secret."""
    agreed = _majority_digest(copies)
    marked = dict(copies)
    if not agreed:
        return marked
    for name, copy in copies.items():
        if copy.state is CopyState.WHOLE and copy.digest != agreed:
            marked[name] = ObjectCopy(
                CopyState.DAMAGED, copy.size, why="it differs from the copies on two other stores"
            )
    return marked


def _replace(found: RepairPlan, whole: int, stores: tuple[str, ...] | list[str]) -> None:
    """Plan to replace the damaged copies on ``stores`` if two others are intact; otherwise record why not.

    ``whole`` is the number of intact copies after the missing ones are created.
    """
    if whole >= QUORUM:  # these intact copies are on other stores than the damaged ones
        found.replace = tuple(stores)
        return
    found.why |= dict.fromkeys(
        stores, "only one store has an intact copy: this one is replaced once two others have it"
    )


def _new_decision(copies: Mapping[str, ObjectCopy]) -> RepairPlan:
    """Begin a plan that names the stores with a damaged or unknown copy, and changes nothing yet."""
    return RepairPlan(
        damaged=_stores_in_state(copies, CopyState.DAMAGED), unknown=_stores_in_state(copies, CopyState.UNKNOWN)
    )


def _stores_in_state(copies: Mapping[str, ObjectCopy], state: CopyState) -> tuple[str, ...]:
    """Return the names of the stores whose copy is in ``state``."""
    return tuple(name for name, copy in copies.items() if copy.state is state)


def _majority_digest(copies: Mapping[str, ObjectCopy]) -> bytes:
    """Return the digest that at least two intact copies share, or b"" if there is none."""
    digests = [copy.digest for copy in copies.values() if copy.state is CopyState.WHOLE]
    return next((digest for digest in digests if digests.count(digest) >= QUORUM), b"")
