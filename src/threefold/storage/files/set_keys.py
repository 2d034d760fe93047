"""The object keys of the files. Numbers are fixed-width hexadecimal, so that listings are in numeric order. Pure.

files/runs/{set}/{run}              the claim of a run: the id of its writer
files/journal/{set}/{run}/{slot}    entry or seal
files/claims/{set}/{number}         the claim of a manifest's number
files/manifests/{set}/{number}      all kept versions up to a slot of the journal
files/packs/{set}/{id}              content, and the pieces of manifests
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Final

PREFIX: Final = "files"
RUNS: Final = "runs"
JOURNAL: Final = "journal"
CLAIMS: Final = "claims"
MANIFESTS: Final = "manifests"
PACKS: Final = "packs"
# Who wrote a pack: the first letter of its id.
BY_RUN: Final = "r"
BY_MANIFEST: Final = "m"

_NUMBER: Final = "([0-9a-f]{8})"
_KEY: Final = re.compile(rf"{PREFIX}/([a-z]+)/([a-z0-9][a-z0-9-]*)/(.+)")
_TAILS: Final = {
    **dict.fromkeys((RUNS, CLAIMS, MANIFESTS), re.compile(f"(){_NUMBER}()")),
    JOURNAL: re.compile(f"(){_NUMBER}/([0-9a-f]{{12}})"),
    PACKS: re.compile(f"([{BY_RUN}{BY_MANIFEST}]){_NUMBER}-{_NUMBER}-[0-9a-f]{{24}}"),
}


@dataclass(frozen=True, slots=True)
class Key:
    """The parts of the key of an object of the set ``name``.

    ``number`` is that of the run or the manifest. ``index`` is the slot of a journal entry, or the count of a pack.
    ``writer`` is `BY_RUN` or `BY_MANIFEST` for a pack.
    """

    kind: str
    name: str
    number: int
    index: int = 0
    writer: str = ""


def prefix(kind: str, name: str) -> str:
    """Return the prefix under which the objects of one kind of the set ``name`` are listed."""
    return f"{PREFIX}/{kind}/{name}"


def numbered(kind: str, name: str, number: int) -> str:
    """Return the object key of the claim or the manifest with this number, in the set ``name``."""
    return f"{prefix(kind, name)}/{number:08x}"


def slot_key(name: str, run: int, slot: int) -> str:
    """Return the object key of a slot in the journal of the set ``name``."""
    return f"{prefix(JOURNAL, name)}/{run:08x}/{slot:012x}"


def pack_key(name: str, pack: str) -> str:
    """Return the object key of a pack of the set ``name``."""
    return f"{prefix(PACKS, name)}/{pack}"


def new_pack_id(writer: str, number: int, index: int, random_hex: str) -> str:
    """Return the id for pack ``index`` of the run or the manifest ``number``, depending on ``writer``.

    The 96 random bits make the pack's encryption key unique (vault/pack.py).
    """
    return f"{writer}{number:08x}-{index:08x}-{random_hex[:24]}"


def parse(key: str) -> Key | None:
    """Split an object key of the files into its parts, or return None for a key that this version does not write."""
    whole = _KEY.fullmatch(key)
    tail = _TAILS[whole[1]].fullmatch(whole[3]) if whole and whole[1] in _TAILS else None
    if whole is None or tail is None:
        return None
    return Key(whole[1], whole[2], int(tail[2], 16), int(tail[3] or "0", 16), tail[1])
