"""The next step of a case, as one sentence for the customer. Pure.

Times are returned as values, because the template shows them in the reader's time zone. This module does no input or
output.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Final

_IN_PROGRESS: Final = ("new", "open", "assigned", "in progress")
ENDED: Final = ("answered", "closed", "done", "cancelled")


@dataclass(frozen=True, slots=True)
class NextStep:
    """The sentence that tells a customer what happens next in a case.

    ``text`` is followed by the time ``at``, if there is one. ``yours`` says that the customer has to act.
    """

    text: str
    at: datetime | None = None
    yours: bool = False


def next_step(case: Mapping[str, Any], now: datetime) -> NextStep:
    """The next step. A deadline is named only while it is in the future."""
    status = case["status"]
    if status in _IN_PROGRESS:
        if case["first_responded_at"] is None:
            due = case["first_response_due_at"]
            if due is not None and due > now:
                return NextStep("We will reply by", due)
            return NextStep(
                "We have received it and will reply as soon as we can."
                if due is None
                else "Our reply is late. We are working on it."
            )
        due = case["resolution_due_at"]
        if due is not None and due > now:
            return NextStep("We are working on it and expect to finish by", due)
        return NextStep("We are working on it.")
    if status == "waiting":
        return NextStep("We are waiting for your reply.", yours=True)
    if status in ("answered", "done"):
        rated = case["satisfaction"] is not None
        return NextStep(
            "Solved. Reply if you still need help." if rated else "Did this help? Please rate it, or reply.",
            yours=not rated,
        )
    if status == "cancelled":
        return NextStep("Cancelled. Reply if you still need it.")
    return NextStep("Closed. Reply if the problem comes back.")
