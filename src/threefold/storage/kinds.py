"""The one table of the kinds of stored objects, and of what the upkeep does with each. Pure.

A *kind* is the first part of an object key. Filling, the replacement of a store, scrub, repair, retention locks, prune,
unhide and the cost report take their kinds from here. Listings omit what has no form (stores/strays.py).
A new key needs a form in this table and a row in
docs/reference/formats.md. Tests compare the two, and fail if the life of a system leaves a key without a form.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass
from enum import Flag, auto
from functools import cache, lru_cache
from typing import Final


class Care(Flag):
    """What the upkeep does with the objects of a kind."""

    NONE = 0
    FILL = auto()  # the leader copies them to a store that lacks them
    JOIN_EARLY = auto()  # a joining store may get them while the old three stores still vote
    JOIN = auto()  # a joining store gets them at the latest with its last pass
    SCRUB = auto()  # scrub and repair verify and restore their copies
    LOCK = auto()  # with [locks], they are locked from their creation, for as long as they are needed
    LOCK_LATER = auto()  # likewise, but only when their writer can no longer withdraw them
    PRUNE = auto()  # prune deletes those that no recovery point needs
    UNHIDE = auto()  # `threefold store unhide` restores them


@dataclass(frozen=True, slots=True)
class KeyKind:
    """The objects whose keys begin with ``prefix``.

    ``forms`` has the rest of each possible key. In a form, ``{name}`` stands for any text without a slash, and
    ``{name:type}`` for a text of one of the `_TYPES`.
    """

    prefix: str
    forms: tuple[str, ...]
    care: Care
    billed_as: str = "coordination"  # the purpose of its requests in `threefold cost`
    listed_as: str = "other"  # its column in `threefold store status`
    sealed_for: str = ""  # the purpose of the encryption key, if decrypting is the whole verification
    is_large: bool = False  # an object can have many megabytes
    may_precede_log: bool = False  # a locked object of this kind is no sign that the store once had a log
    may_grow: bool = False  # a later release can add forms, and this one lists and copies their objects too

    @property
    def keys(self) -> tuple[str, ...]:
        """Return the forms of the whole keys, such as "packs/{id}"."""
        return tuple(f"{self.prefix}/{form}" for form in self.forms) or (self.prefix,)


_TYPES: Final = {
    "": "[^/]+",
    "hex": "[0-9a-f]+",
    "08x": "[0-9a-f]{8}",
    "010x": "[0-9a-f]{10}",
    "012x": "[0-9a-f]{12}",
    "dated": r"\d{8}T\d{6}Z-\w+(-r)?",  # "-r" ends the id of a pack that a prune has rewritten
    "revised": r"\d{8}T\d{6}Z-\w+(\.\d+-\w+)?",
    "ending": r"\w+(\.drained)?",
    "dashed": "[a-z0-9-]+",
    "uuid": r"[0-9a-f-]{36}(\.\w+\.\d+)?",
}
_DECLARATIONS: Final = (
    "{epoch:08x}/{lsn:ending}",
    "limit/{id:ending}",
    "guard/{system:hex}-{timeline:08x}-{lsn:hex}-{id:ending}",
)
_DOCUMENTS: Final = (
    "calls/{name}",
    "configuration/{name}",
    "drills/reports/{name}",
    "drills/summaries/{name}",
    "erasures/{hash}",
    "incidents/{name}",
    "losses/{name}",
    "plans/{name}",
    "prune/{id}.gap",
    "prune/{id}.pin-{snapshot}",
    "prune/{id}.unpin",
    "settings/{line}-{lsn}-{time}",
    "successions/{number}",
)
_FILES: Final = (
    "runs/{set:dashed}/{run:08x}",
    "journal/{set:dashed}/{run:08x}/{slot:012x}",
    "claims/{set:dashed}/{number:08x}",
    "manifests/{set:dashed}/{number:08x}",
    "packs/{set:dashed}/{id:dashed}",
)
_BUNDLES: Final = ("{epoch:08x}/{number:010x}", "{epoch:08x}/s{last:012x}-{first:012x}")
_BEACONS: Final = (
    "agent-{site}",
    "alerts",
    "checks",
    "damaged-pages",
    "faults",
    "faults-sender",
    "files-{standby}",
    "fork",
    "integrity",
    "leader",
    "scrub",
    "scrub-complete",
    "sentinel-{name}",
    "traffic-{verb}",
    "upgrade",
    "version-{role}-{process}",
    "wake-up",
)
# The beacons that hold a state which no process writes again, with the purposes for which they are sealed.
LASTING_BEACONS: Final = {"beacons/upgrade": "upgrade", "beacons/damaged-pages": "damaged pages"}

# A copy of a decision could count as a vote, so a joining store gets it only when the old stores decide no more.
_DECISION: Final = Care.FILL | Care.JOIN | Care.SCRUB | Care.UNHIDE
_KEPT: Final = _DECISION | Care.JOIN_EARLY
_DATA: Final = _KEPT | Care.PRUNE

# A store is filled in this order: claims and seals are small and matter most, and only a recovery needs the packs.
KINDS: Final = (
    KeyKind("format", (), Care.UNHIDE),  # each store has its own, and gets it when it is complete
    KeyKind("keys", ("{key id:dashed}",), _KEPT | Care.LOCK, may_precede_log=True),
    KeyKind("epochs", ("{epoch:08x}",), _KEPT),
    KeyKind("members", ("{generation:08x}",), _DECISION | Care.LOCK),
    KeyKind("switches", ("{number:08x}/{k:hex}",), _DECISION | Care.LOCK, sealed_for="switch"),
    KeyKind("degraded", _DECLARATIONS, _KEPT | Care.LOCK, sealed_for="degraded", may_precede_log=True),
    KeyKind("timelines", ("{timeline:08x}",), _KEPT | Care.LOCK),
    KeyKind("log", ("{epoch:08x}/{slot:012x}",), _KEPT, billed_as="log entries", listed_as="log"),
    KeyKind(
        "wal",
        ("{timeline:08x}/{segment:010x}",),
        _DATA | Care.LOCK,
        billed_as="segments",
        listed_as="wal",
        is_large=True,
    ),
    KeyKind(
        "snapshots",
        ("{id:revised}",),
        _DATA | Care.LOCK_LATER,
        billed_as="snapshots",
        listed_as="manifests",
        is_large=True,
    ),
    KeyKind("packs", ("{id:dated}",), _DATA | Care.LOCK, billed_as="snapshots", listed_as="packs", is_large=True),
    KeyKind("documents", _DOCUMENTS, _DATA | Care.LOCK, may_precede_log=True, may_grow=True),
    KeyKind("files", _FILES, _DATA | Care.LOCK, billed_as="files", listed_as="files", is_large=True),
    # The CRM deletes a request when it is done, and a fill or a scrub would bring it back.
    KeyKind("intake", ("{name:uuid}",), Care.JOIN | Care.UNHIDE, billed_as="deferred changes", sealed_for="intake"),
    # No recovery from two stores needs the remaining kinds, and their writers make new objects.
    KeyKind("bundles", _BUNDLES, Care.NONE, billed_as="bundles"),
    KeyKind("single", ("{name}",), Care.NONE, billed_as="log entries", is_large=True),
    KeyKind("prune", ("{id}", "{id}.{run}-now"), Care.NONE, billed_as="retention", may_grow=True),
    KeyKind("beacons", _BEACONS, Care.NONE, billed_as="beacons", may_grow=True),
    KeyKind(
        "probe",
        ("{id}/{test}", "{id}/{test}/{name}", "reserve/{number}", "versioning", "unhidden"),
        Care.NONE,
        billed_as="probe",
        may_grow=True,
    ),
)
_BY_PREFIX: Final = {kind.prefix: kind for kind in KINDS}
_FOREIGN: Final = KeyKind("", (), Care.NONE)


def prefixes_with(care: Care) -> tuple[str, ...]:
    """Return the prefixes of the kinds that get any of this care, in the order of the table."""
    return tuple(kind.prefix for kind in KINDS if kind.care & care)


def kind_of(key: str) -> KeyKind:
    """Return the kind of an object key or a prefix. An unknown one has a kind that gets no care."""
    return _BY_PREFIX.get(key.partition("/")[0], _FOREIGN)


def unknown_keys(keys: Iterable[str]) -> list[str]:
    """Return the keys that have no form in the table, sorted. Keys are relative to the system's prefix."""
    return sorted({key for key in keys if not has_key_form(key)})


def has_key_form(key: str) -> bool:
    """Decide whether ``key`` has one of the forms in the table."""
    return _key_pattern(key.partition("/")[0]).fullmatch(key) is not None


def is_foreign(key: str) -> bool:
    """Decide whether a listed name cannot be an object of its kind, such as "wal/00000001/0000000005~"."""
    kind = kind_of(key)
    return kind is not _FOREIGN and not kind.may_grow and not has_key_form(key)


def leads_to_objects(folder: str) -> bool:
    """Decide whether keys of the table continue this one, as they do "log/00000007", but not "log/00000007.bak"."""
    depth = folder.count("/") + 1
    forms = (form.split("/") for form in kind_of(folder).keys)
    return any(len(parts) > depth and has_form(folder, "/".join(parts[:depth])) for parts in forms)


def has_form(key: str, form: str) -> bool:
    """Decide whether ``key`` has the given form, as "epochs/0000002a" has "epochs/{epoch:08x}"."""
    return _pattern(form).fullmatch(key) is not None


@cache
def _pattern(form: str) -> re.Pattern[str]:
    """Return the regular expression for the keys of a form."""
    pieces = re.split(r"\{[^}:]*:?([^}]*)\}", form)  # literal text and types, in turn
    return re.compile("".join(_TYPES[each] if place % 2 else re.escape(each) for place, each in enumerate(pieces)))


@lru_cache(maxsize=2 * len(KINDS))
def _key_pattern(prefix: str) -> re.Pattern[str]:
    """Return one regular expression for all forms of a kind, because each listed key is compared with it."""
    return re.compile("|".join(_pattern(form).pattern for form in kind_of(prefix).keys))
