"""The state machine of a case: the allowed transitions, and their effect on the service-level clocks.

    query    new, open, waiting, answered, closed
    request  new, assigned, in progress, waiting, done, cancelled

The clocks are paused while a case waits for the customer and after it has ended. They run in all other states. When
the case continues, its deadlines move by the length of the pause, so that a reopened case has as much time left as when
it ended.
 Pure.
"""

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime
from typing import Any, Final

from threefold_crm.clocks import sla
from threefold_crm.model.crm_errors import Conflict, Invalid

WAITING: Final = "waiting"
ENDED: Final = {"queries": ("answered", "closed"), "requests": ("done", "cancelled")}
RESOLVED: Final = {"queries": ("answered", "closed"), "requests": ("done",)}  # may be rated
REOPENED: Final = {"queries": "open", "requests": "in progress"}
ASSIGNED: Final = {"queries": "open", "requests": "assigned"}  # the status of a new case when it gets an assignee
MERGED: Final = {"queries": "closed", "requests": "cancelled"}

FOLLOWS: Final[Mapping[str, Mapping[str, tuple[str, ...]]]] = {
    "queries": {
        "new": ("open", "waiting", "answered", "closed"),
        "open": ("waiting", "answered", "closed"),
        "waiting": ("open", "answered", "closed"),
        "answered": ("open", "waiting", "closed"),
        "closed": ("open",),
    },
    "requests": {
        "new": ("assigned", "in progress", "waiting", "done", "cancelled"),
        "assigned": ("in progress", "waiting", "done", "cancelled"),
        "in progress": ("assigned", "waiting", "done", "cancelled"),
        "waiting": ("assigned", "in progress", "done", "cancelled"),
        "done": ("in progress",),
        "cancelled": ("in progress",),
    },
}


def check(kind: str, old: str, new: str) -> None:
    """Raise Conflict if the transition from ``old`` to ``new`` is not allowed, Invalid if there is no state ``new``."""
    follows = FOLLOWS[kind]
    if new not in follows:
        raise Invalid(f"unknown status '{new}'", {"status": f"must be one of {', '.join(follows)}"})
    if new != old and new not in follows[old]:
        raise Conflict(
            f"the status cannot change from {old} to {new}", hint=f"allowed next: {_join_with_or(follows[old])}"
        )


def is_paused(kind: str, status: str) -> bool:
    """Whether the clocks are paused in that state."""
    return status == WAITING or status in ENDED[kind]


def running(kind: str) -> tuple[str, ...]:
    """The states in which the clocks run. The partial indexes of 010-cases.sql use the same list."""
    return tuple(status for status in FOLLOWS[kind] if not is_paused(kind, status))


def transition(
    kind: str, old: Mapping[str, Any], status: str, now: datetime, office: sla.Office | None
) -> dict[str, Any]:
    """All changes that come with a new status, including those of the clocks. ``old``: the current row."""
    check(kind, old["status"], status)
    if status == old["status"]:
        return {}
    changes: dict[str, Any] = {"status": status}
    paused_since = old["paused_at"] or old["resolved_at"]
    ended = status in ENDED[kind]
    if ended and (old["resolved_at"] or old["status"] in ENDED[kind]):  # answered, then closed
        return changes
    if paused_since:
        changes["paused_seconds"] = old["paused_seconds"] + sla.between(paused_since, now, office)
        changes["paused_at"] = changes["resolved_at"] = None
        if old["resolution_due_at"]:
            changes["resolution_due_at"] = sla.deadline_after_pause(old["resolution_due_at"], paused_since, now, office)
        if old["first_response_due_at"] and not old["first_responded_at"]:
            changes["first_response_due_at"] = sla.deadline_after_pause(
                old["first_response_due_at"], paused_since, now, office
            )
    if ended:
        changes["resolved_at"] = now
    elif status == WAITING:
        changes["paused_at"] = now
    return {name: value for name, value in changes.items() if value != old[name]}


def _join_with_or(states: tuple[str, ...]) -> str:
    *others, last = states
    return f"{', '.join(others)} or {last}" if others else last
