"""The output of `threefold upgrade check`. ``programs``: the release that this host has of each major version."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict
from datetime import datetime
from typing import Any

from rich.console import RenderableType
from rich.markup import escape
from rich.table import Table
from rich.text import Text

from threefold.cli.shared.words import facts_table, moment, table
from threefold.kernel.features import Feature
from threefold.kernel.version import version
from threefold.protect.registry.known_processes import KnownProcess, lacking
from threefold.upkeep.upgrade.situation import Situation, Stage
from threefold.upkeep.upgrade.steps import UpgradeStep, dump_steps, postgresql_steps, threefold_steps


def facts(seen: Situation, to_major: int, programs: Mapping[int, str | None]) -> dict[str, Any]:
    return {
        "threefold": {
            "version": version(),
            "processes": [_process_facts(each) for each in seen.processes],
            "held_back": _held_back(seen.processes),
            "steps": [asdict(step) for step in threefold_steps(seen.processes, version())],
        },
        "postgresql": {
            "version": seen.primary and seen.primary.version,
            "error": seen.primary_error or None,
            "protected_major": seen.stored.major or None,
            "to": to_major or seen.notice.to_major or None,
            "stage": seen.stage,
            "since": seen.notice.since or None,
            "programs": programs,
            "steps": [asdict(step) for step in postgresql_steps(seen, to_major)],
            "dump_steps": [asdict(step) for step in dump_steps(seen, to_major)],
        },
    }


def _process_facts(process: KnownProcess) -> dict[str, Any]:
    known = {name: getattr(process, name) or None for name in ("name", "role", "host", "version", "seen")}
    return {**known, "running": process.running, "features": sorted(process.features)}


def _held_back(processes: Sequence[KnownProcess]) -> dict[str, list[str]]:
    return {feature: names for feature in Feature if (names := lacking(processes, feature))}


def report(seen: Situation, to_major: int, programs: Mapping[int, str | None]) -> Iterator[RenderableType]:
    yield _processes(seen.processes)
    own = threefold_steps(seen.processes, version())
    if held := _held_back(seen.processes):
        yield Text.assemble(("Held back: ", "yellow"), ", ".join(held))
    if own:
        yield from _steps(own, first=1)
        yield "For a process that is retired: threefold upgrade forget PROCESS"
    else:
        yield "[green]Every process has this version.[/]"
    yield ""
    yield _postgresql(seen, programs)
    yield ""
    if seen.stage is not Stage.IDLE or (seen.copy_ended and not to_major):
        yield "Remaining steps:"
    else:
        yield f"To upgrade to {to_major}:" if to_major else "For a minor upgrade (for a major one, add --to MAJOR):"
    yield from _steps(postgresql_steps(seen, to_major), first=len(own) + 1)
    if by_dump := dump_steps(seen, to_major):
        yield ""
        yield "With dump and restore in place of pg_upgrade, as pg_upgradecluster does it:"
        yield from _steps(by_dump, first=1)


def _processes(processes: Sequence[KnownProcess]) -> Table:
    rows = table("process", "version", "last seen", title=f"Threefold {version()}", spare=("last seen",))
    for each in processes:
        seen = "running" if each.running else _time(each.seen) if each.seen else "unknown"
        rows.add_row(each.name, each.version or "earlier", seen)
    return rows


def _postgresql(seen: Situation, programs: Mapping[int, str | None]) -> Table:
    rows = facts_table("PostgreSQL")
    other = ", another cluster than the protected one" if seen.stage is Stage.NOT_ACCEPTED else ""
    rows.add_row(
        "primary", Text(f"{seen.primary.version}{other}" if seen.primary else f"unknown: {seen.primary_error}")
    )
    rows.add_row("snapshots of", ", ".join(map(str, seen.stored.majors)) or "none")
    if programs:
        rows.add_row(
            "programs here", ", ".join(found or f"[yellow]{major} is missing[/]" for major, found in programs.items())
        )
    if seen.notice.in_progress:
        rows.add_row("upgrade", f"in progress since {_time(seen.notice.since)}")
    return rows


def _steps(steps: Sequence[UpgradeStep], *, first: int) -> Iterator[RenderableType]:
    """Number the steps. Their commands stand outside the table, which would break a long one."""
    for number, step in enumerate(steps, first):
        row = facts_table()
        row.add_row(f"{number:>2}.", Text(step.text))
        yield row
        yield from (f"       [cyan]{escape(line)}[/]" for line in (step.command, *step.settings) if line)


def _time(text: str) -> str:
    return moment(datetime.fromisoformat(text))
