"""`threefold status --check`: one line and an exit code, as for a monitoring plugin (Nagios, Icinga, Checkmk).

The exit codes are 0 ok, 1 warning, 2 critical and 3 unknown. The line ends with ``|`` and performance data, which a
monitoring system can plot.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from datetime import datetime
from typing import Final

from threefold.cli.status.view import format_since
from threefold.engine.health.beacon import LeaderStatus
from threefold.engine.health.protection import Assessment, Protection, Reason, StoreSeen
from threefold.operations.monitoring.faults import Finding

UNKNOWN: Final = 3
_NAMED_SYSTEMS: Final = 10
_CODES: Final = {
    Protection.PROTECTED: (0, "OK"),
    Protection.DEGRADED: (1, "WARNING"),
    Protection.UNPROTECTED: (2, "CRITICAL"),
    Protection.UNKNOWN: (UNKNOWN, "UNKNOWN"),
}


def exit_code(assessment: Assessment) -> int:
    return _CODES[assessment.protection][0]


def with_faults(assessment: Assessment, faults: Iterable[Finding]) -> Assessment:
    """Adds faults that do not affect the protection, such as an overdue drill. They turn OK into WARNING."""
    reasons = tuple(Reason(Protection.DEGRADED, f"{each.text} (hint: {each.hint})", each.hint) for each in faults)
    state = Protection.DEGRADED if reasons and assessment.protection is Protection.PROTECTED else assessment.protection
    return replace(assessment, protection=state, reasons=(*assessment.reasons, *reasons))


def line(
    system: str, assessment: Assessment, leader: LeaderStatus | None, stores: tuple[StoreSeen, ...], now: datetime
) -> str:
    _, word = _CODES[assessment.protection]
    text = (
        "; ".join(_with_start(reason, now) for reason in assessment.reasons)
        or "each confirmed change is on two of three stores"
    )
    return f"THREEFOLD {word} - {_one_line(f'{system}: {text}')} | {_performance_data(assessment, leader, stores)}"


def of_all(systems: Mapping[str, Assessment], with_drill_fault: Sequence[str]) -> tuple[str, int]:
    """The line and the exit code for many systems, which are given with the worst first."""
    states = [each.protection for each in systems.values()]
    others = [f"{name} {each.protection}" for name, each in systems.items() if each.reasons]
    others += [f"{name} has an overdue or failed drill" for name in with_drill_fault]
    code, word = _CODES[Protection.DEGRADED if with_drill_fault and states[0] is Protection.PROTECTED else states[0]]
    named = others[:_NAMED_SYSTEMS] + ([f"{len(others) - _NAMED_SYSTEMS} more"] if others[_NAMED_SYSTEMS:] else [])
    text = ", ".join([*named, f"{states.count(Protection.PROTECTED)} of {len(states)} systems protected"])
    data = " ".join(f"{state}={states.count(state)};;;0;{len(states)}" for state in Protection)
    return f"THREEFOLD {word} - {_one_line(text)} | {data}", code


def _with_start(reason: Reason, now: datetime) -> str:
    since = format_since(reason, now)
    return f"{reason.text} (since {since})" if since else reason.text


def failed(message: str) -> str:
    """The line for an error that prevents the check."""
    return f"THREEFOLD UNKNOWN - {_one_line(message)}"


def _performance_data(assessment: Assessment, leader: LeaderStatus | None, stores: tuple[StoreSeen, ...]) -> str:
    """Performance data: 'label'=value[unit];warning;critical;minimum;maximum."""
    writing = sum(each.counts for each in stores)
    values = [f"protected={int(assessment.protected)};;;0;1", f"stores={writing};3:;2:;0;{len(stores)}"]
    if leader is not None:
        values.append(f"behind={max(leader.received - leader.settled, 0)}B;;;0")
    return " ".join(values)


def _one_line(text: str) -> str:
    """The text on one line, without ``|``, which begins the performance data."""
    return " ".join(text.replace("|", "/").split())
