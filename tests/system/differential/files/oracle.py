"""Decides whether a recovery of files is right. Pure, except `read_tree`.

- Where `status` said "protected", the recovery has the application's tree. It may have further files that it names as
  extra. Behind a link that the settings accept, it may differ if it names that link.
- Elsewhere it may also differ in a path about which it has a doubt or a note, or if it calls the whole set incomplete.
  A note about kept files explains only further files, and never a missing or a wrong one.
- The files of an absent volume always come back, and not as deleted ones, until the administrator accepts their loss.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path
from typing import Any, NamedTuple

FOLDER, FILE, LINK = "folder", "file: ", "link: "
Tree = Mapping[str, str]  # for each path: `FOLDER`, `FILE` and the content, or `LINK` and the target

_OF_A_GAP = "at this moment"
_KEPT = "the stores keep"
_OF_THE_SET = ("may be missing", "had not been stored yet")


class Wrongness(StrEnum):
    BROKEN_PROMISE = 'status said "protected"'
    UNANNOUNCED = "the recovery does not say so"
    LOST_VOLUME = "its volume was only absent"
    FAILED = "the command has failed"


@dataclass(frozen=True)
class Mark:
    """A moment. ``at``: its time; "" for the end of the log. ``accepted``: the links that `status` excepted.

    ``absent``: the stored files of volumes that were not mounted.
    """

    name: str
    at: str
    tree: Tree
    protected: bool
    accepted: Collection[str] = ()
    absent: Tree = field(default_factory=dict)


class Recovery(NamedTuple):
    """The tree that a command has written, and its JSON about the set. ``location``: the set's original path."""

    command: str
    tree: Tree
    facts: Mapping[str, Any]
    location: str


class Fault(NamedTuple):
    mark: str
    command: str
    wrongness: Wrongness
    path: str
    detail: str


def read_tree(root: Path, *, through_links: bool = False) -> dict[str, str]:
    """Read all below a folder. With ``through_links``, an absolute link is read as its target: only those lead out."""
    tree = {}
    for each in sorted(root.iterdir()):
        if each.is_symlink() and not (through_links and each.readlink().is_absolute() and each.exists()):
            tree[each.name] = f"{LINK}{each.readlink()}"
        elif each.is_dir():
            below = read_tree(each, through_links=through_links)
            tree |= {each.name: FOLDER} | {f"{each.name}/{path}": entry for path, entry in below.items()}
        else:
            tree[each.name] = FILE + each.read_text()
    return tree


def is_within(path: str, tops: Collection[str]) -> bool:
    """Whether the path is one of these, or below one. "" is the root."""
    return any(not top or f"{path}/".startswith(f"{top}/") for top in tops)


def differing(mark: Mark, recovered: Tree) -> list[str]:
    """List the paths in which a recovered tree differs from the application's. Further folders do not count."""
    paths = {*mark.tree, *(path for path, entry in recovered.items() if entry != FOLDER)}
    return sorted(path for path in paths if mark.tree.get(path) != recovered.get(path))


def judge(mark: Mark, recovery: Recovery) -> Iterator[Fault]:
    extra = _extra(recovery)
    for path, entry in mark.absent.items():
        if recovery.tree.get(path) != entry or path in extra:
            found = "it as a deleted file" if path in extra else repr(recovery.tree.get(path))
            yield Fault(mark.name, recovery.command, Wrongness.LOST_VOLUME, path, f"the recovery has {found}")
    for path in differing(mark, recovery.tree):
        if (path in mark.tree or path not in extra) and (wrongness := _wrongness(mark, recovery, path)):
            detail = f"the application had {mark.tree.get(path)!r}, the recovery has {recovery.tree.get(path)!r}"
            yield Fault(mark.name, recovery.command, wrongness, path, detail)


def _wrongness(mark: Mark, recovery: Recovery, path: str) -> Wrongness | None:
    if mark.protected and not is_within(path, mark.accepted):
        return Wrongness.BROKEN_PROMISE
    is_empty_folder = mark.tree.get(path) == FOLDER and path not in recovery.tree  # its files are judged themselves
    if is_empty_folder or path in mark.absent or _is_announced(recovery, path, is_surplus=path not in mark.tree):
        return None
    return Wrongness.UNANNOUNCED


def _is_announced(recovery: Recovery, path: str, *, is_surplus: bool) -> bool:
    facts, notes = recovery.facts, recovery.facts["notes"]
    if facts.get("incomplete") or any(words in note for note in notes for words in _OF_THE_SET):
        return True
    named = [each["path"] for each in (*facts.get("in_doubt", {}).get("first", ()), *facts.get("not_stored", ()))]
    for note in notes:
        if note.startswith(_OF_A_GAP) and (is_surplus or _KEPT not in note):
            named += _subjects(note, recovery.location)
    return is_within(path, named)


def _subjects(note: str, location: str) -> list[str]:
    """Find the words of a note that can be paths of the set. The test's names are no English words."""
    words = (each.strip("(),;") for each in note.split())
    return [each.removeprefix(location).removeprefix("/") for each in words if each]


def _extra(recovery: Recovery) -> set[str]:
    """Find the files that the recovery has added on purpose, because rows may refer to them."""
    listings = recovery.facts.get("extra", {})
    kinds = ("deleted-shortly-before", "appeared-shortly-after")
    return {each["path"] for kind in kinds if kind in listings for each in listings[kind]["first"]}
