"""Estimates the time from the order of a switch until the new site accepts writes. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from threefold.features.failover.switching.steps import StepKind, Switch, is_automatic
from threefold.kernel.output.words import duration

_WARM_S: Final = 2.0  # measured in docs/explanation/performance.md


@dataclass(frozen=True, slots=True)
class Expected:
    """An estimate of how long a switch takes until the new site accepts writes.

    ``seconds`` is None if nothing was measured. ``basis`` is a sentence on where the figure comes from.
    """

    seconds: float | None
    basis: str

    @property
    def text(self) -> str:
        """Return the estimate in words for the operator, also if there is no figure."""
        if self.seconds is None:
            return "the time to restore the newest snapshot and the log after it"
        return f"about {duration(self.seconds)}"


def expected_time(earlier: Sequence[Switch], *, warm: bool, planned: bool, drill: Expected | None = None) -> Expected:
    """Estimate how long a switch will take until the new site accepts writes, from earlier switches or a drill.

    ``warm`` says that a standby is ready. ``drill`` is the recovery time of the newest passed drill.

    The measure is the newest switch that began likewise with or without a standby, and preferably one that was likewise
    planned or unplanned. A restore grows with the database, so without a standby a drill comes first: drills are
    repeated, and switches are rare.
    """
    if drill is not None and not warm:
        return drill
    for switch in sorted(earlier, key=lambda each: (each.planned != planned, -each.number)):
        serving = switch.step(StepKind.SERVING)
        if serving is not None and switch.order.facts.get("warm", is_automatic(switch) or None) == warm:
            took = f"accepted writes {duration(serving.seconds)} after its order"
            return Expected(serving.seconds, f"Switch {switch.number} of {serving.at[:10]} {took}.")
    if warm:
        return Expected(_WARM_S, "No switch with a standby was measured yet: this is Threefold's benchmark.")
    return Expected(None, "No drill has measured it yet.")
