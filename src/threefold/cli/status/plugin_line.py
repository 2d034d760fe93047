"""`threefold status --check`: one line and an exit code, as for a monitoring plugin (Nagios, Icinga, Checkmk).

The exit codes are 0 ok, 1 warning, 2 critical and 3 unknown. The line ends with ``|`` and performance data, which a
monitoring system can plot.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from threefold.features.drill.drill_health import drill_faults
from threefold.health.rules.protection import Protection
from threefold.health.status.status_words import protected_text, state_text, with_start
from threefold.health.status.system_status import ProtectionStatus
from threefold.kernel.output.finding import Finding
from threefold.protect.reports.lost_commits import LossState, remedy

_NAMED_SYSTEMS: Final = 10
_CODES: Final = {
    Protection.PROTECTED: (0, "OK"),
    Protection.DEGRADED: (1, "WARNING"),
    Protection.UNPROTECTED: (2, "CRITICAL"),
    Protection.UNKNOWN: (3, "UNKNOWN"),
}


def of_one(status: ProtectionStatus) -> tuple[str, int]:
    """The line and the exit code. A loss or a suspected attack is CRITICAL until a person accepts it."""
    assessment = status.assessment
    is_critical = status.has_open_loss or status.suspects_attack
    code, word = _CODES[Protection.UNPROTECTED if is_critical else assessment.protection]
    text = "; ".join(_reason_text(reason, status) for reason in assessment.reasons) or protected_text(status)
    if assessment.nobody_can_save:
        text = f"nobody can save: {text}"
    text += "".join(f"; {each}" for each in assessment.way_out.splitlines())
    text += "".join(f"; {remedy(each, ' ; ')}" for each in status.losses or () if each.state is LossState.OPEN)
    return f"THREEFOLD {word} - {_one_line(f'{status.system}: {text}')} | {_performance_data(status)}", code


def _reason_text(reason: Finding, status: ProtectionStatus) -> str:
    is_of_drill = any(each.id == reason.id for each in drill_faults(status))
    return f"{reason.text} (hint: {reason.remedy})" if is_of_drill else with_start(reason, status.at)


def of_all(systems: Sequence[ProtectionStatus]) -> tuple[str, int]:
    """The line and the exit code for many systems, which are given with the worst first."""
    states = [each.assessment.protection for each in systems]
    others = [f"{each.system} {state_text(each.assessment)}" for each in systems if each.assessment.reasons]
    critical = [f"{each.system} may be under attack" for each in systems if each.suspects_attack]
    critical += [f"{each.system} has lost saves" for each in systems if each.has_open_loss]
    others = critical + others
    code, word = _CODES[Protection.UNPROTECTED if critical else states[0]]
    named = others[:_NAMED_SYSTEMS] + ([f"{len(others) - _NAMED_SYSTEMS} more"] if others[_NAMED_SYSTEMS:] else [])
    text = ", ".join([*named, f"{states.count(Protection.PROTECTED)} of {len(states)} systems protected"])
    data = " ".join(f"{state}={states.count(state)};;;0;{len(states)}" for state in Protection)
    return f"THREEFOLD {word} - {_one_line(text)} | {data}", code


def failed(message: str) -> tuple[str, int]:
    """The line and the exit code for an error that prevents the check."""
    return f"THREEFOLD UNKNOWN - {_one_line(message)}", 3


def _performance_data(status: ProtectionStatus) -> str:
    """Performance data: 'label'=value[unit];warning;critical;minimum;maximum."""
    leader = status.leader
    stores = status.stores
    writing = sum(each.counts for each in stores)
    values = [f"protected={int(status.assessment.protected)};;;0;1", f"stores={writing};3:;2:;0;{len(stores)}"]
    if leader is not None:
        values.append(f"behind={max(leader.received - leader.settled, 0)}B;;;0")
    values += [
        f"rpo_{each.wanted.name}={'U' if each.rpo_s is None else f'{each.rpo_s:.3f}s'};;;0" for each in status.files
    ]
    return " ".join(values)


def _one_line(text: str) -> str:
    """The text on one line, without ``|``, which begins the performance data."""
    return " ".join(text.replace("|", "/").split())
