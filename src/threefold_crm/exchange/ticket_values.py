"""Converts the cells of a row to the values of a ticket and of a message. Pure."""

from __future__ import annotations

import hashlib
import re
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime, time, timedelta
from functools import lru_cache, partial
from typing import Any, Final
from zoneinfo import ZoneInfo

from threefold.kernel.errors import BadInput
from threefold.kernel.parsing.time_text import read_clock, resolve_zone
from threefold_crm.exchange import (
    combined_columns,
    foreign_words,
    import_cells,
    import_rules,
    ticket_columns,
    value_counts,
)
from threefold_crm.exchange.column_names import folded
from threefold_crm.exchange.import_rules import RowError
from threefold_crm.exchange.import_values import RowFormat, Values
from threefold_crm.mail_in import html_text
from threefold_crm.model import field_validation, written_dates, written_numbers, written_values
from threefold_crm.model.crm_errors import InvalidValue
from threefold_crm.model.record_types import PRIORITIES, Field, FieldType

NO_CUSTOMER: Final = "(No customer)"
_MAX_LINE: Final = 200
_PRIORITY_NUMBERS: Final = {name: str(number) for number, name in PRIORITIES.items()}
_FLAGS: Final = {  # the words for yes and for no
    "private": (ticket_columns.PRIVATE, ticket_columns.PUBLIC),
    "public": (ticket_columns.PUBLIC, ticket_columns.PRIVATE),
    "incoming": ("in(?:coming|bound)?|customer|enduser|requester|contact", "out(?:going|bound)?|agent|admin|staff"),
    "deleted": ("deleted|spam", "active"),
}
_TIME: Final = re.compile(
    r"(?i)(?P<day>.+?)(?:(?:,? at |,? |T)(?P<clock>\d\d?:\d\d(?::\d\d)?)(?:[.,]\d+)?(?P<half> ?[ap]m)? ?(?P<zone>.*))?"
)
_TWO_DATES: Final = "can have the day or the month first, and the file does not show which"
_HINTS: Final = {_TWO_DATES: "choose the order of dates (option `dates`)"}
_HTML: Final = re.compile(r"(?i)<(?:p|div|span|html|body|table|ul|h\d|!doctype)[ >]")
_CONTROL: Final = re.compile(r"[\x00-\x08\x0b-\x1f\x7f]")
_ADDRESS: Final = re.compile(r"[^\s(<,;]+@[^\s)>,;]+\.\w+")
_EMAIL: Final = Field("email", FieldType.EMAIL)


class TicketReader:
    """Converts the rows in the order of the file. ``order``: "dmy" or "mdy", if the file or the user has decided it."""

    def __init__(self, reading: RowFormat, order: str) -> None:
        self.notes: Counter[str] = Counter()
        self.unread: set[int] = set()  # columns that are left out and have a value
        self.previous = ""  # a row with only a message continues this ticket
        self._reading = reading
        self._order = order
        self._remarks: set[str] = set()
        ranked = sorted(enumerate(reading.columns), key=lambda each: ticket_columns.meaning(reading.header[each[0]])[1])
        self._steps = [(at, target, self._parser(target, at)) for at, target in ranked]

    def read(self, number: int, cells: Sequence[str]) -> tuple[Values, list[RowError]]:
        values: Values = {}
        faults = []
        self._remarks.clear()
        for at, target, parse in self._steps:
            if not cells[at] or not (text := import_cells.clean(cells[at])):
                continue
            try:
                if not target:
                    self.unread.add(at)
                else:
                    _add(values, target, parse(text))
            except InvalidValue as error:
                label = import_rules.column_label(self._reading.header, at)
                faults.append(RowError(number, label, str(error), _HINTS.get(str(error), "")))
        self._customer(values)
        self._message(values)
        self._ticket(values)
        self.notes.update(sorted(self._remarks))
        return values, faults

    def _parser(self, target: str, at: int) -> Callable[[str], Any]:
        name = self._reading.header[at]
        if target in foreign_words.TICKET_TOPICS:
            meanings = self._reading.meanings.get(at, {})
            return lru_cache(maxsize=64)(partial(self._word, foreign_words.TICKET_TOPICS[target], meanings))
        if target.endswith("_at"):
            return partial(self._time, "UTC" if re.search(r"\b(?:UTC|GMT)\b", name) else "")
        if target == "private" and re.search("(?:visibility|type)$", folded(name)):  # "no" or 0 can mean either
            return lambda text: not re.fullmatch(ticket_columns.PUBLIC, folded(text))
        if target in _FLAGS:
            return lru_cache(maxsize=8)(partial(_flag, target))
        own: dict[str, Callable[[str], Any]] = {
            **dict.fromkeys(("subject", "body", "message", "note"), _long_text),
            **dict.fromkeys(("number", "record"), _identifier),
            **dict.fromkeys(("account", "contact", "full_name"), lambda text: _line(import_cells.without_prefix(text))),
            "email": lambda text: field_validation.parse_text(_EMAIL, re.sub(r" \([^()@]*\)$", "", text)),
            "phone": self._phone,
            "owner": self._owner,
        }
        return own.get(target, _line)

    def _word(self, topic: str, meanings: Mapping[str, str], text: str) -> str | None:
        """Return the stored value for a status or a priority; None if the word has no meaning."""
        meaning = (
            meanings.get(value_counts.key_of(value_counts.value_of(text)))
            or foreign_words.ticket_suggestion(topic, text, self._reading.source)
            or meanings.get(value_counts.OTHER, value_counts.NOTHING)
        )
        return None if meaning == value_counts.NOTHING else _PRIORITY_NUMBERS.get(meaning, meaning)

    def _owner(self, text: str) -> Any:
        return (
            ""
            if folded(text) in ("noagent", "unassigned")
            else self._reading.staff.get(import_cells.without_prefix(text).casefold())
        )

    def _phone(self, text: str) -> Any:
        with suppress(InvalidValue):
            if combined_columns.is_phone(text):
                return field_validation.parse_text(Field("phone", maximum=40), text)
        self._remarks.add("the telephone number is invalid and is left out")
        return None

    def _time(self, zone: str, text: str) -> datetime:
        if re.fullmatch(r"1[0-9]{9}(?:[0-9]{3})?", text):  # seconds or milliseconds since 1970
            return datetime.fromtimestamp(int(text[:10]), UTC)
        try:
            wall, named = _wall_time(_line(text), self._order)
            if named or zone:
                return wall.replace(tzinfo=resolve_zone(named or zone, wall)).astimezone(UTC)
        except (BadInput, InvalidValue) as error:
            two = str(error).startswith("can mean")
            raise InvalidValue(_TWO_DATES if two else "must be a time like 2026-11-24 09:30 +01:00") from None
        zone = self._reading.options["zone"]
        self._remarks.add(f"a time has no time zone and is read as {zone}")
        return wall.replace(tzinfo=ZoneInfo(zone)).astimezone(UTC)

    def _customer(self, values: Values) -> None:
        parts = " ".join(filter(None, (values.get("first_name"), values.get("last_name"))))
        name = values.get("contact") or values.get("full_name") or parts[:_MAX_LINE]
        if self._reading.source == "Odoo" and ", " in name:
            values["account"], name = name.rsplit(", ", 1)
        if address := _ADDRESS.search(f"{name} {values.get('contact_id', '')}"):  # Freshdesk's ID is the address
            values["email"] = values.get("email") or address[0].lower()
            name = name[: address.start()].strip(' <("')
        values["full_name"] = name or values.get("email") or values.get("account") or values.get("phone")

    def _message(self, values: Values) -> None:
        if "public" in values:
            values["private"] = values.get("private") or not values["public"]
        if values.get("private") and values.get("body") and not values.get("message"):
            values["message"] = values.pop("body")
        if author := values.get("author"):
            address = _ADDRESS.search(author)
            values["author_key"] = address[0].lower() if address else author
            values["employee"] = self._reading.staff.get(values["author_key"].casefold())
        if (files := values.get("files")) and folded(files) not in ("", "0", "no", "false"):
            self._remarks.add("the attachments are not imported; the text says so")
            of = "message" if values.keys() & {"message", "message_at", "private"} else "body"
            values[of] = f"{values.get(of, '')}\n\n[Attachments not imported: {files}]".lstrip()

    def _ticket(self, values: Values) -> None:
        values["is_ticket"] = bool(values.keys() & {"subject", "body", "status", "reason"})
        if values.get("reason") and values.get("status") in (None, "open"):
            values["status"] = values["reason"]
        for target, remark in (
            ("status", "the status is unknown; a new issue is closed if it has a time of resolution, otherwise open"),
            ("priority", "the priority is unknown; a new issue gets “normal”"),
            ("owner", "the assignee is no employee of this CRM and is left out"),
        ):
            if values.get(target, "") is None:
                self._remarks.add(remark)
        if len(subject := values.get("subject", "")) > _MAX_LINE:
            values["note"] = f"Subject: {subject}\n\n{values.get('note', '')}".strip()
            self._remarks.add("the subject is shortened; an internal note has all of it")
        values["subject"] = _line(subject)
        if values.get("created_at") and re.fullmatch(r"[0-9]{1,7}(?:\.[0-9]+)?", values.get("answer_minutes", "")):
            values.setdefault("answered_at", values["created_at"] + timedelta(minutes=float(values["answer_minutes"])))
        values["number"] = values.get("number") or values.get("record")
        if values["number"] or values["is_ticket"] or values["full_name"] or not self.previous:
            same = [values.get(name) for name in ("subject", "body", "email", "full_name", "created_at")]
            self.previous = values["number"] or hashlib.sha256(repr(same).encode()).hexdigest()
        values["ticket"] = self.previous


def _add(values: Values, target: str, value: Any) -> None:
    """Of several columns for one field, all texts are kept, and one that says "private" is enough."""
    old = values.get(target)
    if target in ("body", "message", "note") and old:
        if value != old:
            values["note"] = f"{values.get('note', '')}\n\n{value}".strip()
    elif target == "public":
        values[target] = value and old is not False
    else:
        values[target] = old or value


def _flag(target: str, text: str) -> bool | None:
    """Yes or no. An unknown word makes a message private."""
    for answer, words in zip((True, False), _FLAGS[target], strict=True):
        if re.fullmatch(words, folded(text)):
            return answer
    try:
        return written_values.read_yes_no(text)
    except InvalidValue:
        return {"private": True, "public": False}.get(target)


def _wall_time(text: str, order: str) -> tuple[datetime, str]:
    """The local time, and the name of its zone if the text has one. A day alone means noon."""
    if re.fullmatch(r"[34][0-9]{4}(?:\.[0-9]+)?", text):  # days, as a spreadsheet counts them
        return datetime.fromisoformat("1899-12-30") + timedelta(seconds=round(float(text) * 86_400)), ""
    text = re.sub(r"^(\w{3} \w{3} \d\d?) ([\d:]{8}) (\d{4})$", r"\1 \3 \2", text)  # Fri Mar 14 14:15:00 2025
    if (found := _TIME.fullmatch(text)) is None:
        raise InvalidValue("is empty")
    day = written_dates.read_date(found["day"], order="" if "." in found["day"] else order)
    clock = read_clock(found["clock"] + (found["half"] or "")) if found["clock"] else time(12)
    return datetime.combine(day, clock), found["zone"] or ""


def _identifier(text: str) -> str:
    if written_numbers.is_shortened(text) or import_cells.is_error(text):
        raise InvalidValue("was changed by a spreadsheet and does not identify the ticket")
    return _line(text).removeprefix("#").removesuffix(".0")


def _line(text: str) -> str:
    return " ".join(_CONTROL.sub(" ", text).split())[:_MAX_LINE]


def _long_text(text: str) -> str:
    is_html = _HTML.match(text) and text.endswith(">")
    return _CONTROL.sub("", re.sub("\r\n?", "\n", html_text.to_text(text) if is_html else text))
