"""Generates the reference of the checks and their findings from health/checks."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import NoReturn, cast

from tools.manual.tables import duration, table

from threefold.features.registered import FEATURES
from threefold.health.checks.check_list import checks_of
from threefold.health.checks.context import Context
from threefold.kernel.clock import SystemClock
from threefold.protect.components import Components
from threefold.protect.reports.check_results import Check, FindingKind
from threefold.settings.sections.sections import load_tables


def default_checks() -> list[Check]:
    """List the checks of a system with the default settings. They cannot run, because that system is not open."""
    stores = [{"name": f"S{number}", "url": f"s3://bucket{number}"} for number in (1, 2, 3)]
    tables = {"system": {"name": "example", "dsn": ""}, "keys": {"master": "file:none"}, "store": stores}
    settings = load_tables(Path("threefold.toml"), tables)
    parts = SimpleNamespace(settings=settings, clock=SystemClock(), stores={})
    context = Context(parts=cast("Components", parts), primary=_not_open, read_fact=_not_open)
    return checks_of(context, FEATURES)


def _not_open(*_: object) -> NoReturn:
    raise RuntimeError("the system of the reference is not open")


def checks() -> str:
    """Describe each check with its question, and with how often the leader asks it."""
    rows = [(f"`{each.name}`", each.question, _interval(each)) for each in default_checks()]
    return table(("check", "asks whether", "the leader runs it"), rows)


def _interval(check: Check) -> str:
    if check.every_s is None:
        return "never"
    usual = f"every {duration(check.every_s)}"
    return f"{usual}; while idle, every {duration(check.idle_every_s)}" if check.idle_every_s else usual


def findings() -> str:
    """Describe each kind of finding, in the order of the checks."""
    rows = [_row(check, kind, described) for check in default_checks() for kind, described in check.kinds.items()]
    return table(("finding", "check", "severity", "meaning"), rows)


def _row(check: Check, kind: str, described: FindingKind) -> tuple[str, ...]:
    finding_id = f"{kind}/{described.subject}" if described.subject else kind
    severities = " or ".join(described.severities)
    remedy = f" Remedy: {described.remedy}." if described.remedy else ""
    return f"`{finding_id}`", f"`{check.name}`", severities, described.meaning + remedy
