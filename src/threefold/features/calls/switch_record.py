"""The record of a call switch, its stored form, and what the log says about where calls should go. Pure.

    documents/calls/{time}-{hash of the id}.begun    written before the telephone system is changed
    documents/calls/{time}-{hash of the id}.ended    the same record with its outcome

So a switch whose process was killed is in the log too, with the outcome "unknown".
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from datetime import UTC, datetime, timedelta
from hashlib import sha256
from typing import Any, Final, Literal

from threefold.kernel.errors import Damaged

Centre = Literal["main", "second"]
Outcome = Literal["done", "failed", "unknown"]

BEGUN: Final = ".begun"
ENDED: Final = ".ended"
_TIME: Final = "%Y%m%dT%H%M%S.%fZ"


@dataclass(frozen=True, slots=True)
class CallRecord:
    """One switch. ``id``: that of its request. ``text``: what happened. ``hint``: what to do if it is not done.

    ``logged``: two stores have the record. If not, ``not_logged`` says why, and where it is kept until they have it.
    ``probing``: `Routing.probing` before the switch, so that a later switch can restore the flags.
    """

    id: str
    at: datetime
    to: Centre
    by: str
    reason: str
    outcome: Outcome = "unknown"
    text: str = "the switch has begun, and its end is not logged"
    hint: str = ""
    seconds: float = 0.0
    probing: Mapping[str, bool] = field(default_factory=dict, compare=False)
    logged: bool = field(default=True, compare=False)
    not_logged: str = field(default="", compare=False)

    @property
    def ok(self) -> bool:
        return self.outcome == "done"

    def as_record(self) -> dict[str, Any]:
        """Return the record of the switch as a dictionary for JSON."""
        return {**asdict(self), "at": self.at.isoformat(), "ok": self.ok}


def encode(record: CallRecord) -> bytes:
    stored = {name: value for name, value in record.as_record().items() if name not in {"logged", "not_logged", "ok"}}
    return json.dumps(stored).encode()


def decode(body: bytes, name: str) -> CallRecord:
    """Fields of later versions are ignored. Raises Damaged."""
    try:
        found = json.loads(body)
        texts = {key: found[key] for key in ("id", "to", "by", "reason", "outcome", "text", "hint")}
        at, probing = datetime.fromisoformat(found["at"]), dict(found.get("probing", {}))
        return CallRecord(at=at, seconds=float(found["seconds"]), probing=probing, **texts)
    except (ValueError, TypeError, LookupError) as error:
        raise Damaged(f"the record {name} of the calls' log is invalid") from error


def id_hash(request_id: str) -> str:
    return sha256(request_id.encode(errors="replace")).hexdigest()[:32]


def new_stem(request_id: str, now: datetime, names: Sequence[str]) -> str:
    """The name of a new switch without its suffix. It sorts after ``names``, also if this host's clock is behind."""
    at = now.astimezone(UTC)
    if names:
        try:
            newest = datetime.strptime(max(names).partition("-")[0], _TIME).replace(tzinfo=UTC)
            at = max(at, newest + timedelta(microseconds=1))
        except ValueError:
            pass
    return f"{at:{_TIME}}-{id_hash(request_id)}"


def stem_of(name: str) -> str:
    return name.rpartition(".")[0]


def one_for_each_switch(names: Iterable[str]) -> list[str]:
    """Choose one record name for each switch: its first outcome, else its beginning. The oldest is first."""
    chosen: dict[str, str] = {}
    for name in sorted(names, key=lambda name: (not name.endswith(ENDED), name)):
        if name.endswith((BEGUN, ENDED)):
            chosen.setdefault(stem_of(name).partition("-")[2], name)
    return sorted(chosen.values())


def name_of_request(request_id: str, names: Iterable[str]) -> str | None:
    suffix = f"-{id_hash(request_id)}"
    return next((name for name in names if stem_of(name).endswith(suffix)), None)


def wanted_centre(records: Sequence[CallRecord]) -> Centre | None:
    """Where the last successful switch sent the calls; None if there is none."""
    return next((record.to for record in reversed(records) if record.ok), None)


def holds_at_second(records: Sequence[CallRecord]) -> bool:
    """Whether calls were moved to the second centre, and nobody has tried to move them back since."""
    last = next((record for record in reversed(records) if record.ok or record.to == "main"), None)
    return last is not None and last.to == "second"
