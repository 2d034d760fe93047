"""The losses in the JSON of `threefold status`."""

from __future__ import annotations

from dataclasses import asdict, fields
from typing import Any

from threefold.protect.reports.lost_commits import Loss, LossCount


def loss_json(loss: Loss) -> dict[str, Any]:
    """The fields of the count are None while it is unknown, and after a deliberate recovery."""
    counted = loss.count is not None and not loss.count.deliberate
    count = asdict(loss.count) if loss.count and counted else dict.fromkeys(each.name for each in fields(LossCount))
    del count["deliberate"]
    return {
        "id": loss.id,
        "state": loss.state.value,
        "part": loss.part.number,
        "ended": loss.part.ended,
        **count,
        "accepted": loss.accepted and asdict(loss.accepted),
    }
