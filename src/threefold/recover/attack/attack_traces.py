"""Finds the traces of an attack in what the stores have kept, and says until when they can be trusted. Pure.

It needs no master key: it sees names and the stores' own times. Threefold deletes in two ways. A trim deletes
log entries that a segment covers, and a prune deletes while its delete intent exists. Any other deletion of a needed
object is a trace. So is an object that was replaced on two stores, because a repair concerns one.

The stores can be trusted until the first such trace. An added key or setting is listed, but never moves that time,
because the administrator adds them too. The journal and the log show which of the stored data is good.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from enum import StrEnum
from typing import Final

from threefold.kernel.majority import QUORUM
from threefold.recover.attack.unhide.version_rules import contents
from threefold.storage.stores.keeping import clock_errors
from threefold.storage.stores.object_version import History, ObjectVersion


class Sign(StrEnum):
    """The kinds of traces. The values are in JSON."""

    REMOVED = "removed"
    REPLACED = "replaced"
    REFUSED = "refused"
    KEY_ADDED = "key_added"
    SETTINGS_CHANGED = "settings_changed"
    SUCCESSION_ADDED = "succession_added"
    STORE_REPLACED = "store_replaced"
    ERASURE_ADDED = "erasure_added"


_DAMAGE: Final = frozenset({Sign.REMOVED, Sign.REPLACED})
# What an administrator does too.
ADDITIONS: Final = {
    "keys/": Sign.KEY_ADDED,
    "documents/configuration/": Sign.SETTINGS_CHANGED,
    "documents/successions/": Sign.SUCCESSION_ADDED,
    "members/": Sign.STORE_REPLACED,
    "documents/erasures/": Sign.ERASURE_ADDED,
}
_NEVER_DELETED: Final = ("epochs/", "log/")  # the evidence has only entries that no segment covers
_PRUNED: Final = ("wal/", "packs/", "files/")
_NEVER_ALL_DELETED: Final = ("keys/", "snapshots/")  # a new passphrase or a failed snapshot deletes one
_CLOCK_TOLERANCE: Final = timedelta(seconds=2)
_MAX_PRUNE: Final = timedelta(hours=12)
_SHOWN_BEFORE: Final = timedelta(days=3)
_MAX_REPAIRS: Final = 2  # of objects that are replaced on the only store that tells


@dataclass(frozen=True, slots=True)
class AttackEvidence:
    """What one store has kept. ``refusals`` are the times and counts of changes that its server has refused.

    ``histories`` has the log's entries only after the newest segment, and of prune's objects only the delete intents.
    Changes before ``settled`` were undone by `threefold store unhide`. Objects of a time before
    ``complete_since`` may have expired. All times are by the store's clock, which is ``ahead`` of this machine's.
    """

    store: str
    histories: Sequence[History]
    refusals: Sequence[tuple[datetime, int]] = ()
    settled: datetime | None = None
    complete_since: datetime | None = None
    ahead: timedelta = timedelta()


@dataclass(frozen=True, slots=True)
class Trace:
    """Something that began ``at`` this time. ``amount`` counts objects, or refused attempts."""

    at: datetime
    sign: Sign
    stores: tuple[str, ...]
    amount: int


@dataclass(frozen=True, slots=True)
class Traces:
    """The traces, the oldest first. ``proposed`` is the time until which the stores can be trusted.

    ``removals`` has the time at which each object was first removed or replaced.
    """

    found: tuple[Trace, ...]
    proposed: datetime
    removals: tuple[datetime, ...] = ()

    @property
    def damaged(self) -> set[str]:
        """Return the stores that lack needed objects now."""
        return {store for each in self.found if each.sign in _DAMAGE for store in each.stores}


def find_traces(evidence: Sequence[AttackEvidence]) -> Traces | None:
    """Return the traces in these stores, or None if only Threefold has deleted objects, and none was overwritten."""
    arrivals = first_arrivals(evidence)
    if not arrivals:
        return None
    hostile = list(_refusals(evidence, founded=arrivals[0].at))
    removals: dict[str, datetime] = {}
    for sign, changes in _damage(evidence).items():
        first = {each.key: each.at for _, each in sorted(changes, key=lambda change: change[1].at, reverse=True)}
        if first:
            stores = tuple(dict.fromkeys(store for store, _ in changes))
            hostile.append(Trace(min(first.values()), sign, stores, len(first)))
            removals = first | removals
    if not hostile:
        return None

    proposed = min(each.at for each in hostile)
    recent = (each for each in additions(evidence) if each.at > proposed - _SHOWN_BEFORE)
    found = sorted({*hostile, *recent}, key=lambda each: (each.at, each.sign))
    return Traces(tuple(found), proposed, tuple(sorted(removals.values())))


def additions(evidence: Sequence[AttackEvidence]) -> list[Trace]:
    """Return each key, version of the settings, succession, replaced store and erasure since the set-up."""
    arrivals = first_arrivals(evidence)
    # The first key and settings precede the oldest snapshot.
    set_up = next((each.at for each in arrivals if each.key.startswith("snapshots/")), None)
    stores = tuple(each.store for each in evidence)
    return [
        Trace(version.at, sign, stores, 1)
        for version in arrivals
        for prefix, sign in ADDITIONS.items()
        if set_up and version.at > set_up and version.key.startswith(prefix)
    ]


def wrong_clocks(evidence: Sequence[AttackEvidence]) -> dict[str, timedelta]:
    """Return by how much each store with a wrong clock is ahead of the others."""
    return clock_errors({each.store: each.ahead for each in evidence})


def by_common_clock(evidence: Sequence[AttackEvidence]) -> list[AttackEvidence]:
    """Correct the times of each store with a wrong clock. One that is hours behind would make the proposal as early."""
    errors = wrong_clocks(evidence)
    return [_corrected(each, errors[each.store]) if each.store in errors else each for each in evidence]


def _corrected(store: AttackEvidence, error: timedelta) -> AttackEvidence:
    return replace(
        store,
        histories=[tuple(replace(each, at=each.at - error) for each in history) for history in store.histories],
        refusals=[(at - error, count) for at, count in store.refusals],
        complete_since=store.complete_since and store.complete_since - error,
        ahead=store.ahead - error,
    )


def first_arrivals(evidence: Sequence[AttackEvidence]) -> list[ObjectVersion]:
    """Return the first copy of each object, sorted by time. A store that is filled gets old objects late."""
    versions = [version for each in evidence for history in each.histories for version in contents(history)[:1]]
    first: dict[str, ObjectVersion] = {}
    for version in sorted(versions, key=lambda each: each.at):
        first.setdefault(version.key, version)
    return list(first.values())


def _damage(evidence: Sequence[AttackEvidence]) -> dict[Sign, list[tuple[str, ObjectVersion]]]:
    """Return the removals and the replacements that Threefold did not make, each with its store."""
    prunes = prune_periods(evidence)
    removed: list[tuple[str, ObjectVersion]] = []
    replaced: list[tuple[str, ObjectVersion]] = []
    for store in evidence:
        for history, change in unexplained_changes(store, prunes):
            is_gone = history[-1].is_marker
            (removed if is_gone else replaced).append((store.store, change))

    # The leader deletes from a store that was set back what the others have pruned, or have forgotten since.
    pruned = {history[0].key for each in evidence for history in each.histories if _is_pruned(history, prunes)}
    removed = [each for each in removed if each[1].key not in pruned]
    holders = Counter(history[0].key for each in evidence for history in each.histories if contents(history))
    enough = min(QUORUM, len(evidence))
    removed = [each for each in removed if holders[each[1].key] >= enough or each[1].key.startswith(_NEVER_DELETED)]
    changes = Counter(change.key for _, change in (*removed, *replaced))
    replaced = [each for each in replaced if changes[each[1].key] >= enough]
    if len(evidence) == 1 and len(replaced) <= _MAX_REPAIRS:
        replaced = []
    return {Sign.REMOVED: removed, Sign.REPLACED: replaced}


def _refusals(evidence: Sequence[AttackEvidence], founded: datetime) -> Iterator[Trace]:
    """Yield the refusals since the system was ``founded``, as far back as their store can be read.

    A server counts the refusals of all its folders, and so also those of the attack that this system has followed.
    """
    for store in evidence:
        since = max(founded, store.complete_since or founded)
        yield from (Trace(at, Sign.REFUSED, (store.store,), count) for at, count in store.refusals if at > since)


def prune_periods(evidence: Sequence[AttackEvidence]) -> list[tuple[datetime, datetime]]:
    """Return the periods in which a delete intent existed on any store."""
    periods = []
    for store in evidence:
        for history in store.histories:
            if history[0].key.startswith("prune/") and not history[0].is_marker:
                began = history[0].at
                ended = min([began + _MAX_PRUNE, *(each.at for each in history if each.is_marker)])
                periods.append((began - _CLOCK_TOLERANCE, ended + _CLOCK_TOLERANCE))
    return periods


def unexplained_changes(
    store: AttackEvidence, prunes: Iterable[tuple[datetime, datetime]]
) -> Iterator[tuple[History, ObjectVersion]]:
    """Yield each needed object that was deleted or overwritten outside a prune, with its first change."""
    last_of_kind = {key for kind in _NEVER_ALL_DELETED for key in _last_removed(store, kind)}
    for history in store.histories:
        key = history[0].key
        if len(history) == 1 or history[0].is_marker:
            continue
        change = history[1]
        if store.settled and history[-1].at <= store.settled:
            continue
        if not history[-1].is_marker or key.startswith(_NEVER_DELETED):
            is_needed = not key.startswith("prune/")
        else:
            is_needed = key.startswith(_PRUNED) or key in last_of_kind
        if is_needed and not _is_pruned(history, prunes):
            yield history, change


def _is_pruned(history: History, prunes: Iterable[tuple[datetime, datetime]]) -> bool:
    """Decide whether the first change of an object was its deletion by a prune."""
    if len(history) == 1 or not history[1].is_marker or history[0].key.startswith(_NEVER_DELETED):
        return False
    return any(began <= history[1].at <= ended for began, ended in prunes)


def _last_removed(store: AttackEvidence, kind: str) -> list[str]:
    """Return the keys whose deletion has left the store without an object of this kind, if it has none.

    An earlier deletion can be Threefold's own, and would move the proposed time back by days.
    """
    latest = [each[-1] for each in store.histories if each[0].key.startswith(kind)]
    if not (latest and all(each.is_marker for each in latest)):
        return []
    emptied = max(each.at for each in latest)
    return [each.key for each in latest if each.at >= emptied - _CLOCK_TOLERANCE]
