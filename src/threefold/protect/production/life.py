"""Decides what the leader's beacon proves about its primary: that it lives, and which server it is. Pure.

A DRaaS server can outlive its primary, so a new beacon alone proves no living production. A clone has the disk of its
original, but neither the leader's stream nor the same start of its postmaster.
"""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime
from typing import Final

from threefold.protect.reports.leader_beacon import SILENCE_S, LeaderStatus

_JUST_ANSWERED_S: Final = 1.5  # the leader queries its primary every second


@dataclass(frozen=True, slots=True)
class RunningPrimary:
    """A running primary: when it ``started``, and whether a DRaaS server ``streams`` from it."""

    started: str
    streams: bool


def shows_life(leader: LeaderStatus) -> bool:
    """Decide whether the leader was connected to a primary that had just answered it, when it wrote this beacon."""
    if leader.commits is None:  # the first release does not query the primary
        return leader.state == "streaming"
    # In any other state, the answer may be that of a recovered server at the lost primary's address.
    receives = leader.state == "streaming" or leader.waits_for_line
    had_stream = receives or (leader.state == "stopped" and not leader.reason)
    answered_s = leader.commits.answered_s
    has_answer = not leader.commits.error and answered_s is not None and answered_s <= _JUST_ANSWERED_S
    return has_answer and had_stream


def life_of(leader: LeaderStatus | None) -> tuple[int, int]:
    """Return the value of `LogHead.life` for the newest beacon."""
    return (leader.epoch, leader.beat) if leader and shows_life(leader) else (0, 0)


def start_of_primary(leader: LeaderStatus) -> str:
    """Return when the postmaster of the leader's living primary started, or "" if the beacon does not show that."""
    return leader.commits.started if leader.commits and shows_life(leader) else ""


def leads_for(leader: LeaderStatus, postmaster: RunningPrimary) -> bool:
    """Decide whether the leader that wrote this beacon streams from this very server."""
    return postmaster.streams and start_of_primary(leader) in {"", postmaster.started}


def seems_elsewhere(leader: LeaderStatus, postmaster: RunningPrimary, now: datetime) -> bool:
    """Decide whether a beacon that is not overdue shows production alive on another server.

    It can also be this server's last beacon before a crash. So the answer may only postpone work.
    """
    age_s = (now - datetime.fromisoformat(leader.at)).total_seconds()
    is_current = leader.state != "stopped" and age_s <= leader.idle_s + SILENCE_S
    return is_current and not postmaster.streams and start_of_primary(leader) not in {"", postmaster.started}
