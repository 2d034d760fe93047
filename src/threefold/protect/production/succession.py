"""A succession: the record that one server has taken the log over from another. Pure.

A promotion within a cluster, or a switch to the standby, keeps the server's id. The log's heirs and the journal of
switches record those, and they need no succession.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, fields
from enum import StrEnum
from typing import Any


class SuccessionCause(StrEnum):
    """Why a server has taken the log over. The values are stored."""

    RECOVERY = "recovery"  # it was recovered, and production has shown no life since
    TAKE_OVER = "take-over"  # a person has chosen it
    # It has production's id and another history: a clone, or a machine that was rolled back. This replaces no server.
    DIVERGENCE = "divergence"
    # Production goes on after another server's interrupted attempt. The record takes the number of that succession.
    CONTINUATION = "continuation"


@dataclass(frozen=True, slots=True)
class Succession:
    """The record with this ``number`` in the chain, which begins with 1.

    The server with the id ``server`` on ``timeline`` has taken over from ``predecessor``, in the database system
    ``system``. The fence of ``epoch`` ended the predecessor's log at the LSN ``end`` of ``part`` and
    ``replaced_timeline``. The time and the hosts, which are those of the DRaaS servers, are only shown to people.
    ``choice`` is the number of the mark that tells a chosen server from its clones, and 0 if it keeps no such mark.
    ``server_end`` is the end of the successor's own WAL at that time.

    A record that no store can read has only its number, and applies to no system.
    """

    number: int
    cause: str = ""
    system: int = 0
    server: str = ""
    timeline: int = 0
    predecessor: str = ""
    replaced_timeline: int = 0
    epoch: int = 0
    part: int = 0
    end: int = 0
    at: str = ""
    host: str = ""
    replaced_host: str = ""
    choice: int = 0
    server_end: int = 0

    @property
    def log_end(self) -> tuple[int, int]:
        """Return the part and the LSN at which the predecessor's log ends, for comparisons."""
        return self.part, self.end

    @property
    def replaces(self) -> bool:
        """Return whether the record ends its predecessor's right to lead."""
        return self.cause not in {SuccessionCause.DIVERGENCE, SuccessionCause.CONTINUATION}


Chain = tuple[Succession, ...]  # oldest first, without a gap


def replacements(chain: Chain, system: int) -> Chain:
    """Return the successions by which a server of this database system has replaced another."""
    return tuple(each for each in chain if each.system == system and each.replaces)


def completed(chain: Chain, others: Iterable[Succession]) -> Chain:
    """Add to a chain those of the ``others`` whose numbers it lacks, or has only without content.

    If two of the others have one number, their race is undecided for the caller. The one that replaces a server counts.
    """
    ranked = sorted(others, key=lambda each: (bool(each.system), each.replaces, each.epoch))
    by_number = {each.number: each for each in ranked}
    by_number |= {each.number: each for each in chain if each.system}
    length = max([len(chain), *by_number])
    return tuple(by_number.get(number, Succession(number)) for number in range(1, length + 1))


def next_choice(chain: Chain) -> int:
    """Return the number that a person's choice gets now. It stays the same until a server is replaced."""
    return max((each.number for each in chain if each.replaces), default=0) + 1


def choices_in_force(chain: Chain, system: int) -> frozenset[int]:
    """Return the number of the mark that production has from its take-over, as a set of one or none."""
    return frozenset(each.choice for each in replacements(chain, system)[-1:] if each.choice)


def succession_from(record: Mapping[str, Any]) -> Succession:
    """Build a succession from its JSON record, and ignore fields of later versions."""
    return Succession(**{each.name: record[each.name] for each in fields(Succession) if each.name in record})
