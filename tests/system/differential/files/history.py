"""Turns a seed into the steps of a history of files. Pure."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from enum import StrEnum
from random import Random
from typing import NamedTuple

_MIN_STEPS = 14
_SHARE_WITH_EXPIRY = 0.1  # that step takes a minute


class Kind(StrEnum):
    WRITE = "write and delete files"
    RENAME = "rename a folder"
    SWAP = "swap a folder for a prepared one"
    SWAP_ROOT = "swap the root for a prepared one"
    LINK_INSIDE = "link to a neighbour"
    LINK_OUT = "link to a file or folder outside"
    MOVE_AWAY = "move a folder away and leave a link"
    HARD_LINK = "give files further names"
    WRITE_HARD_LINKS = "write through one name of each hard link"
    UNMOUNT = "unmount a volume, and write in its mount point"
    COVER = "mount another volume over a folder"
    REMOUNT = "bring the right volume back"
    FOLLOW = "follow the links that status names"
    ACCEPT = "accept the gaps that status names"
    RESTART = "change nothing"
    PRUNE = "prune"
    EXPIRE = "let the earlier moments expire, and prune"


class Agent(StrEnum):
    """The state of the files agent during a change."""

    RUNNING = "running"
    STOPPED = "stopped"
    KILLED = "killed"


class Volume(StrEnum):
    """What is mounted at a place: nothing, a folder of the same file system, or a file system of its own."""

    NONE = "none"
    BIND = "bind"
    TMPFS = "tmpfs"


class Step(NamedTuple):
    kind: Kind
    agent: Agent = Agent.RUNNING

    def __str__(self) -> str:
        return self.kind + (f" (agent {self.agent})" if self.agent is not Agent.RUNNING else "")


@dataclass(frozen=True)
class History:
    """The steps, and the volumes at the set's root and in it. The seed also chooses the paths of each step."""

    seed: int
    steps: tuple[Step, ...]
    root: Volume = Volume.NONE
    inner: Volume = Volume.NONE

    def __str__(self) -> str:
        return f"seed {self.seed}: volume at the root: {self.root}, in the set: {self.inner}"


_WITHOUT_CHANGE = {Kind.FOLLOW, Kind.ACCEPT, Kind.PRUNE, Kind.EXPIRE}
_ORDINARY = (Kind.WRITE, Kind.WRITE, Kind.RENAME, Kind.SWAP, Kind.SWAP, Kind.LINK_INSIDE, Kind.PRUNE, Kind.RESTART)


def generate(seed: int) -> History:
    random = Random(seed)
    root, inner = random.choice([Volume.NONE, *Volume]), random.choice(list(Volume))
    kinds: list[Kind] = []
    while len(kinds) < _MIN_STEPS:
        kinds += _episode(random, has_volume={root, inner} != {Volume.NONE})
    del kinds[_MIN_STEPS:]  # so some histories end with an open gap
    if random.random() < _SHARE_WITH_EXPIRY:
        kinds.insert(random.randrange(_MIN_STEPS // 2, _MIN_STEPS), Kind.EXPIRE)
    return History(seed, tuple(Step(kind, _agent(random, kind)) for kind in kinds), root, inner)


def _episode(random: Random, *, has_volume: bool) -> Iterator[Kind]:
    """Choose a change, some work after it, and usually its remedy, so that `status` says "protected" again."""
    volumes = [Kind.UNMOUNT, Kind.UNMOUNT] if has_volume else [Kind.SWAP_ROOT]
    first = random.choice([*_ORDINARY[1:5], Kind.HARD_LINK, Kind.LINK_OUT, Kind.MOVE_AWAY, Kind.COVER, *volumes])
    yield first
    yield from random.choices(_ORDINARY, k=random.randrange(3))
    match first:
        case Kind.HARD_LINK:
            yield Kind.WRITE_HARD_LINKS
        case Kind.LINK_OUT | Kind.MOVE_AWAY:
            yield from (random.choice([Kind.FOLLOW, Kind.FOLLOW, Kind.ACCEPT]), Kind.WRITE)
        case Kind.UNMOUNT | Kind.COVER:
            yield from [Kind.ACCEPT] * (random.random() < 0.25)
            yield from (Kind.REMOUNT, Kind.ACCEPT)
        case Kind.SWAP_ROOT:
            yield Kind.ACCEPT


def _agent(random: Random, kind: Kind) -> Agent:
    if kind in _WITHOUT_CHANGE:
        return Agent.RUNNING
    return random.choice([Agent.STOPPED, Agent.KILLED, *[Agent.RUNNING] * 3 * (kind is not Kind.RESTART)])
