"""Selects the lines of the servers' logs that the person at the terminal of `threefold up` should read. Pure.

These are the changes of the system's state, and each other warning or error once. An unknown fault is never left out.
"""

from __future__ import annotations

import ast
import re
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

from threefold.kernel.output import state_events
from threefold.kernel.output.finding import Origin

_RECORD: Final = re.compile(r"(?P<time>\S+) \[(?P<level>\w+)\] (?P<event>.*?)(?P<fields>(?: \w+=.*)?)")
_FIELD: Final = re.compile(r""" (\w+)=('(?:[^'\\]|\\.)*'|"(?:[^"\\]|\\.)*"|\S*)""")
_SUBJECTS: Final = ("store", "set", "to", "key", "file")
_REASONS: Final = ("what", "reason", "why", "error", "changes")
_OF_THE_START: Final = (Origin.SETTING, Origin.SERVICE)  # `up` says these itself, in its steps and in its report
_REPEAT_AFTER_S: Final = 3600.0


@dataclass(frozen=True, slots=True)
class NewsLine:
    """A line for the terminal."""

    text: str
    is_fault: bool = True


@dataclass(slots=True)
class News:
    """Turns log lines in the format ``pretty`` into messages. ``known``: warnings that `up` prints itself."""

    known: frozenset[str] = frozenset()
    _has_worked: bool = False
    _in_outage: bool = False
    _said_at: dict[str, float] = field(default_factory=dict)

    def of(self, process: str, line: str, now: float) -> NewsLine | None:
        """Return the message for a line, or None if it belongs only in the log. ``now`` is a monotonic time."""
        record = _RECORD.fullmatch(line)
        if record is None:
            is_warning = line.startswith("warning: ")
            return self._once(line.removeprefix("warning: "), {}, now) if is_warning else None
        event, fields = record["event"], _fields(record["fields"])
        if event in state_events.ALL:  # a second site's agent logs the same ones
            change = self._change_of_state(event, fields) if process == "protect" else None
            return NewsLine(f"{record['time']} {change.text}", change.is_fault) if change else None
        ends_process = "exit_code" in fields  # the supervisor reports that
        if record["level"] in {"debug", "info"} or ends_process:
            return None
        if self._has_worked:
            # Each server reports an outage in its own way. A state event names the cause instead.
            is_said_otherwise = "origin" in fields or (event, record["level"]) == (state_events.RETRY, "warning")
        else:
            is_said_otherwise = fields.get("origin") in _OF_THE_START or event == state_events.NOT_PRODUCTION
        return None if is_said_otherwise else self._once(event, fields, now)

    def _change_of_state(self, event: str, fields: dict[str, str]) -> NewsLine | None:
        """Word a state event. That the protection works is news only after an outage."""
        store, reason = fields.get("store", ""), fields.get("reason", "")
        if event == state_events.ERASED:
            return NewsLine(f"{reason}\nhint: {fields.get('hint', '')}")
        if event == state_events.STORE_FAILED:
            why = f" ({reason})" if reason else ""
            return NewsLine(f"store {store} is unavailable{why}")
        if event == state_events.STORE_RETURNED:
            return NewsLine(f"store {store} is available again", is_fault=False)
        if event == state_events.NOT_YET and self._has_worked and not self._in_outage:  # the server was restarted
            event = state_events.INTERRUPTED
        if event in state_events.OUTAGES:
            is_first = not self._in_outage
            self._in_outage = True
            return NewsLine(f"{event}: {reason}\nhint: threefold status" if is_first else event)
        if event != state_events.WORKS:
            return None
        message = NewsLine(f"{event} again", is_fault=False) if self._in_outage else None
        self._has_worked = True
        self._in_outage = False
        return message

    def _once(self, event: str, fields: dict[str, str], now: float) -> NewsLine | None:
        """Word a warning, unless a server has given the same one within the last hour."""
        subjects = ", ".join(fields[name] for name in _SUBJECTS if fields.get(name))
        reasons = [fields[name] for name in _REASONS if fields.get(name)]
        text = ": ".join([f"{event} ({subjects})" if subjects else event, *reasons])
        if hint := fields.get("hint") or fields.get("command"):
            text += f"\nhint: {hint}"
        self._said_at = {said: at for said, at in self._said_at.items() if now - at < _REPEAT_AFTER_S}
        is_known = _first_sentence(event) in map(_first_sentence, self.known)
        if is_known or text in self._said_at:
            return None
        self._said_at[text] = now
        return NewsLine(text)


def _first_sentence(warning: str) -> str:
    """Cut off the remedy of a warning, whose command differs between a log and a terminal."""
    return warning.partition(". ")[0]


def _fields(text: str) -> dict[str, str]:
    """Read the ``name=value`` pairs of a log line. A value with spaces is quoted as in Python."""
    fields = dict(_FIELD.findall(text))
    for name, value in fields.items():
        if value.startswith(("'", '"')):
            with suppress(ValueError, SyntaxError):
                fields[name] = str(ast.literal_eval(value))
    return fields
