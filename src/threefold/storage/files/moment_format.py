"""Moments and recoveries as JSON, for the journal, a recovery's marker and a timeline's history file. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict
from datetime import datetime
from typing import Any

from threefold.kernel.crypto.sealed_document import known_fields
from threefold.kernel.output.json_value import json_value
from threefold.storage.files.choice import Moment, Recovery


def moment_json(moment: Moment) -> Any:
    """Convert a moment to a JSON value."""
    return json_value(asdict(moment))


def parse_moment(saved: Mapping[str, Any]) -> Moment:
    """Read a moment from the JSON value that `moment_json` has made of it."""
    fields = known_fields(Moment, saved)
    times = {name: saved.get(name) for name in ("committed_at", "at", "recovered_at")}
    fields |= {name: text and datetime.fromisoformat(text) for name, text in times.items()}
    fields["forks"] = tuple(map(tuple, saved["forks"]))
    fields["recoveries"] = tuple(map(parse_recovery, saved.get("recoveries", ())))
    return Moment(**fields)


def parse_recovery(saved: Mapping[str, Any]) -> Recovery:
    """Read the record of a recovery from a JSON object with its fields."""
    made_at = datetime.fromisoformat(saved["made_at"])
    return Recovery(
        saved["server"], saved["timeline"], made_at, parse_moment(saved["moment"]), saved["confirmed_early"]
    )
