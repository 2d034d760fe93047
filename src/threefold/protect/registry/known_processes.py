"""The processes of a system, and which features they permit. Pure."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from threefold.kernel.features import Feature

COMMANDS: Final = "commands"  # the role of all short commands of one host
LEADER: Final = "leader"  # the name of a leader that does not register
EARLIER_BUILDS: Final = "earlier-builds"  # the name of all processes that are known by their request counts only


@dataclass(frozen=True, slots=True)
class KnownProcess:
    """A process that registered, or one of an earlier build: that has no ``version`` and no ``features``.

    ``role``: its verb. ``keys``: the beacons that show it. ``seen``: when it last wrote, ISO 8601; "": unknown.
    ``running``: it was seen to run (feature_registry.py). ``pid_namespace``: where its process id is valid; 0: unknown.
    ``uses``: the name and a digest of each part of the settings and keys that it has read at its start.
    """

    name: str
    role: str
    keys: tuple[str, ...]
    host: str = ""
    seen: str = ""
    version: str = ""
    features: frozenset[str] = frozenset()
    running: bool = False
    pid_namespace: int = 0
    uses: tuple[tuple[str, str], ...] = ()


def lacking(processes: Iterable[KnownProcess], feature: str) -> list[str]:
    """The names of the processes that do not know the feature."""
    return sorted({each.name for each in processes if feature not in each.features})


def why_held_back(processes: Iterable[KnownProcess], feature: Feature) -> str:
    """Why the feature must not be used; "" if every process knows it."""
    names = lacking(processes, feature)
    return f"the feature {feature} is unknown to {', '.join(names)}" if names else ""
