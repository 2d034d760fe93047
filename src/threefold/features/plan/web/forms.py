"""Turns the fields of a form into an entry or an order to move calls. Pure.

The id comes from the form's random token and its content, so a form that is sent twice has its effect once.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from datetime import datetime
from typing import Final

from threefold.features.plan.call_rules import CallOrder
from threefold.features.plan.incident_timeline import Ids, Incident, IncidentEntry
from threefold.kernel.errors import BadInput

MAX_TEXT: Final = 10_000
MAX_TITLE: Final = 200
MAX_AUTHOR: Final = 100
_KINDS: Final = ("note", "decision", "resolved")
_CONTROL: Final = re.compile("[\x00-\x08\x0b-\x1f\x7f-\x9f]")

Fields = Mapping[str, str]


def opening(fields: Fields, scenarios: Mapping[str, str], ids: Ids, now: datetime) -> IncidentEntry:
    """Turn a submitted form into the timeline entry that opens a new incident. Raises BadInput."""
    title, scenario = _line(fields, "title", "the title", MAX_TITLE), fields.get("scenario", "")
    if scenario not in scenarios:
        raise BadInput("the scenario is required", hint="choose one from the list")
    author, text = author_of(fields), _text(fields)
    incident = ids.of("form", _token(fields), title, scenario, text, author)
    data = {"title": title, "scenario": scenario, "began_at": now.isoformat()}
    return IncidentEntry(ids.of("opened", incident), incident, now, "opened", text or title, author, data)


def entry(fields: Fields, incident: Incident, ids: Ids, now: datetime) -> IncidentEntry:
    """A note, a decision, or the end of the incident. Raises BadInput."""
    kind, text, author = fields.get("kind", ""), _text(fields), author_of(fields)
    if kind not in _KINDS:
        raise BadInput("the kind of the entry is required", hint="use one of the buttons")
    if not text and kind != "resolved":
        raise BadInput("the text is required", hint="write what has happened or what was decided")
    id_ = ids.of("form", _token(fields), kind, text, author)
    return IncidentEntry(id_, incident.id, now, kind, text or "The incident is resolved.", author)


def call_order(fields: Fields, incident: Incident, ids: Ids) -> CallOrder:
    """Turn a submitted form into the order to move the calls to a contact centre. Raises BadInput."""
    to, author = fields.get("to"), author_of(fields)
    if to not in {"main", "second"}:
        raise BadInput("the contact centre is required", hint="use one of the buttons")
    id_, reason = ids.of("form", _token(fields), to), f"requested in the incident “{incident.title}”"
    return CallOrder(id_, "main" if to == "main" else "second", f"{author} (plan pages)", reason)


def author_of(fields: Fields) -> str:
    return _line(fields, "author", "your name", MAX_AUTHOR)


def _line(fields: Fields, name: str, label: str, limit: int) -> str:
    text = " ".join(_CONTROL.sub(" ", fields.get(name, "")).split())
    if not text:
        raise BadInput(f"{label} is required", hint="fill it in, and send the form again")
    if len(text) > limit:
        raise BadInput(f"{label} is too long", hint=f"write at most {limit} characters")
    return text


def _text(fields: Fields) -> str:
    text = _CONTROL.sub("", fields.get("text", "")).strip()
    if len(text) > MAX_TEXT:
        raise BadInput("the text is too long", hint=f"write at most {MAX_TEXT:,} characters in one entry")
    return text


def _token(fields: Fields) -> str:
    if not fields.get("form"):
        raise BadInput("the form is incomplete", hint="send it again")
    return fields["form"]
