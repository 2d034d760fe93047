"""`threefold status --all`: the protection of every system of this host, in one table."""

from __future__ import annotations

import asyncio
import io
from collections import Counter
from collections.abc import Mapping
from contextlib import redirect_stderr
from dataclasses import dataclass
from pathlib import Path
from shlex import quote
from typing import Any, Final

import typer
from rich.console import RenderableType
from rich.markup import escape

from threefold.assembly.bootstrap.status import observing
from threefold.assembly.bootstrap.systems import load_system
from threefold.cli.shared.common import execute
from threefold.cli.shared.find_settings import all_systems
from threefold.cli.shared.options import KeyOptions
from threefold.cli.shared.words import table
from threefold.cli.status import check as status_check
from threefold.cli.status import drills as status_drills
from threefold.engine.health.protection import Assessment, Protection, Reason, StoreSeen
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.open_files import raise_open_file_limit
from threefold.kernel.words import plural
from threefold.kernel.wrapped_keys import Opener
from threefold.operations.monitoring.faults import Finding
from threefold.operations.status.json_form import protection_facts
from threefold.storage.stores.clients import shared_clients

_AT_ONCE: Final = 20  # more would use up each other's time limits
_COLOURS: Final = {"unprotected": "red", "unknown": "yellow", "degraded": "yellow", "protected": "green"}  # worst first


@dataclass(frozen=True, slots=True)
class _Row:
    system: str
    assessment: Assessment
    stores: tuple[StoreSeen, ...] = ()
    active_site: str | None = None
    drill_faults: tuple[Finding, ...] = ()


def status_of_all(given: KeyOptions, *, check: bool) -> int:
    """Print the result, and return the exit code."""
    if check:
        return _check(given)
    rows = _rows(given)
    given.output.result(_facts(rows), *_lines(rows))
    return 0


def _check(given: KeyOptions) -> int:
    with redirect_stderr(io.StringIO()):
        try:
            rows = _rows(given)
        except ThreefoldError as error:
            text, code = status_check.failed(error.message), status_check.UNKNOWN
        else:
            faulty = [row.system for row in rows if row.drill_faults]
            text, code = status_check.of_all({row.system: row.assessment for row in rows}, faulty)
    if given.output.as_json:
        given.output.result({"check": text, "exit_code": code})
    else:
        typer.echo(text)
    return code


def _rows(given: KeyOptions) -> list[_Row]:
    raise_open_file_limit()
    rows = execute(_observe_all(all_systems(), given.opener), given.output)
    return sorted(rows, key=lambda row: list(_COLOURS).index(row.assessment.protection))


async def _observe_all(files: Mapping[str, Path], opener: Opener | None) -> list[_Row]:
    places = asyncio.Semaphore(_AT_ONCE)

    async def row(name: str, file: Path) -> _Row:
        try:
            async with places:
                return await _observe(name, file, opener)
        except ThreefoldError as error:
            reason = Reason(Protection.UNKNOWN, error.message, error.hint)
        except Exception as error:  # noqa: BLE001 - one system must not hide the others
            reason = Reason(Protection.UNKNOWN, f"{type(error).__name__}: {error}")
        return _Row(name, Assessment(Protection.UNKNOWN, protected=False, reasons=(reason,)))

    with shared_clients():
        return await asyncio.gather(*(row(name, file) for name, file in files.items()))


async def _observe(name: str, file: Path, opener: Opener | None) -> _Row:
    settings = load_system(name, file)
    async with observing(settings, opener, ask=False, one_of_many=True) as queries:
        observed = await queries.run()
    active = observed.sites.active
    faults = tuple(status_drills.faults(settings, observed, SystemClock().now()))
    return _Row(name, observed.assessment(), observed.stores, active.site if active else None, faults)


def _facts(rows: list[_Row]) -> dict[str, Any]:
    now = SystemClock().now()
    return {
        "protection": rows[0].assessment.protection,
        "protected": all(row.assessment.protected for row in rows),
        "systems": [
            {"system": row.system, "active_site": row.active_site, **protection_facts(row.stores, row.assessment, now)}
            for row in rows
        ],
    }


def _lines(rows: list[_Row]) -> list[RenderableType]:
    states = Counter(row.assessment.protection for row in rows)
    summary = f"{plural(len(rows), 'system')}: " + ", ".join(f"{number} {state}" for state, number in states.items())
    shown = table("system", "protection", "stores up", "active site", spare=("active site",))
    for row in rows:
        state = row.assessment.protection
        stores = f"{sum(each.answers for each in row.stores)} of {len(row.stores)}" if row.stores else "unknown"
        shown.add_row(
            escape(row.system), f"[{_COLOURS[state]}]{state}[/]", stores, escape(row.active_site or "unknown")
        )
    return [shown, *_reasons(rows), summary]


def _reasons(rows: list[_Row]) -> list[str]:
    """The worst reason of each system and all its serious ones, once for all systems that have it."""
    systems: dict[tuple[str, str], list[str]] = {}
    for row in rows:
        reasons = row.assessment.reasons
        serious = [each for each in reasons if each.protection is not Protection.DEGRADED] or reasons[:1]
        shown: list[Reason | Finding] = [*serious, *row.drill_faults]
        for reason in shown:
            systems.setdefault((reason.text, reason.hint), []).append(row.system)
    lines = []
    for (text, hint), names in systems.items():
        who = ", ".join(names) if len(names) <= 3 else f"{names[0]} and {len(names) - 1} more"
        lines.append(f"[bold]{escape(who)}[/]: {escape(text)}")
        lines += [f"  hint: {escape(hint)}"] if hint else []
    return [*lines, f"For details: threefold status --system {escape(quote(rows[0].system))}", ""] if lines else []
