"""`threefold status`: measures whether the database is protected now, and shows the state of its parts."""

from __future__ import annotations

import io
from contextlib import redirect_stderr
from dataclasses import asdict, replace
from datetime import datetime
from shlex import quote
from typing import Any

import typer
from rich.console import RenderableType
from rich.markup import escape

from threefold.assembly.bootstrap.status import Observed, StatusQueries, observing
from threefold.assembly.local.up_lock import is_free
from threefold.assembly.settings.sections import Settings
from threefold.cli.list.run import facts as points_facts
from threefold.cli.shared.common import execute
from threefold.cli.shared.options import KeyOptions
from threefold.cli.shared.words import moment
from threefold.cli.source import view as source_view
from threefold.cli.status import check as status_check
from threefold.cli.status import drills as status_drills
from threefold.cli.status import sites as status_sites
from threefold.cli.status import view as status_view
from threefold.cli.status.all_systems import status_of_all
from threefold.cli.status.options import StatusOptions
from threefold.engine.health.beacon import LeaderStatus
from threefold.engine.health.protection import Assessment
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import Damaged, ThreefoldError, Unavailable
from threefold.kernel.words import size
from threefold.kernel.wrapped_keys import Opener
from threefold.operations.status import system_status as status_damage
from threefold.operations.status import watcher as status_alerts
from threefold.operations.status.json_form import protection_facts
from threefold.storage.quorum.recovery_reader import Extent
from threefold.storage.vault.chunk_store import Catalogue


def status(given: StatusOptions) -> None:
    if given.all_systems:
        raise typer.Exit(status_of_all(given, check=given.check))
    if given.check:
        raise typer.Exit(_check(given))
    execute(_status(given), given.output)


async def _status(given: KeyOptions) -> None:
    output = given.output
    async with observing(given.settings, given.opener, ask=True) as observation:
        observed = await observation.run(output)
        assessment = observed.assessment()
        now = SystemClock().now()
        if not output.as_json:
            output.result({}, *_protection_lines(given.settings, observed, assessment, now))
        extent, catalogue, trouble = await _read_recovery_points(observation, observed)
        watcher = await observation.watcher()
    facts: dict[str, Any] = {
        "system": given.settings.system.name,
        "site": given.settings.system.site,
        "leader": _leader_facts(observed),
        "beacon_age_seconds": _beacon_age(observed),
        **points_facts(extent, catalogue),
        "trouble": trouble.message if trouble else "",
        **status_sites.facts(observed.sites, assessment),
        **protection_facts(observed.stores, assessment, now),
        **status_alerts.facts(watcher, now),
        **status_drills.facts(given.settings, observed, now),
        **status_damage.facts(observed.damage),
        **({"source": source_view.status_facts(observed.source)} if observed.source else {}),
    }
    output.result(
        facts,
        *_recovery_lines(extent, catalogue, trouble),
        *status_drills.human(given.settings, observed, now),
        *status_sites.human(observed.sites),
        *status_alerts.human(watcher, now),
    )


def _check(given: KeyOptions) -> int:
    """Print one line, and return the exit code.

    A monitoring system reads only stdout and the exit code. So every error is reported as UNKNOWN, and stderr is empty.
    """
    with redirect_stderr(io.StringIO()):
        try:
            settings = given.settings
            observed, assessment, now = execute(_observe_and_assess(settings, given.opener), given.output)
        except ThreefoldError as error:
            text, code = status_check.failed(error.message), status_check.UNKNOWN
        except Exception as error:  # noqa: BLE001 - a monitoring system cannot show a traceback
            text, code = status_check.failed(f"{type(error).__name__}: {error}"), status_check.UNKNOWN
        else:
            text = status_check.line(settings.system.name, assessment, observed.leader, observed.stores, now)
            code = status_check.exit_code(assessment)
    if given.output.as_json:
        given.output.result({"check": text, "exit_code": code})
    else:
        typer.echo(text)
    return code


async def _observe_and_assess(settings: Settings, opener: Opener | None) -> tuple[Observed, Assessment, datetime]:
    async with observing(settings, opener, ask=False) as observation:
        observed = await observation.run()
    now = SystemClock().now()
    return observed, status_check.with_faults(observed.assessment(), status_drills.faults(settings, observed, now)), now


async def _read_recovery_points(
    observation: StatusQueries, observed: Observed
) -> tuple[Extent | None, Catalogue, ThreefoldError | None]:
    all_answer = all(store.answers for store in observed.stores)
    try:
        extent, catalogue = await observation.recovery_points(extend_deadline=all_answer)
    except (Damaged, Unavailable) as error:  # the rest of the status is still valid
        return None, Catalogue((), {}, (), ()), error
    return extent, catalogue, None


# --- JSON ---


def _leader_facts(observed: Observed) -> dict[str, Any] | None:
    leader = _leader_with_silent_stores(observed)
    return {**asdict(leader), "settled": leader.settled, "received": leader.received} if leader else None


def _leader_with_silent_stores(observed: Observed) -> LeaderStatus | None:
    """The leader's status, with the state ``silent`` for each voting store that does not answer this process.

    While the leader runs, the same applies to a store that has not accepted a write recently.
    """
    if observed.leader is None:
        return None
    leader_lives = observed.leader_seen is not None and observed.leader_seen.lives
    silent = {s.name: s.reason for s in observed.stores if not s.answers or (leader_lives and not s.takes_writes)}
    lines = (
        replace(line, state="silent", reason=line.reason or silent[line.name])
        if line.name in silent and line.state in {"voting", "behind"}
        else line
        for line in observed.leader.stores
    )
    return replace(observed.leader, stores=tuple(lines))


def _beacon_age(observed: Observed) -> float | None:
    age = observed.leader_seen.age_s if observed.leader_seen else None
    return None if age is None else round(age, 1)


# --- text ---


def _protection_lines(
    settings: Settings, observed: Observed, assessment: Assessment, now: datetime
) -> list[RenderableType]:
    active = observed.sites.active
    site = active.site if active and active.switch else settings.system.site
    name = f"[bold]{settings.system.name}[/]" + (f" at {escape(site)}" if site else "")
    lines: list[RenderableType] = [status_view.headline(name, assessment, now), *status_view.reasons(assessment, now)]
    if not any(store.answers for store in observed.stores) and up_is_stopped(settings):
        lines += [
            "  `threefold up` is not running. To start everything:",
            f"    threefold up {quote(str(settings.folder))}",
        ]
    if observed.leader is not None and observed.leader_seen is not None:
        rpo = source_view.rpo_of_both_steps(observed.source, assessment, observed.leader)
        lines.append(status_view.leader_table(observed.leader, observed.leader_seen, assessment, rpo))
        lines.append(status_view.stores_table(observed.leader, observed.stores, lives=observed.leader_seen.lives))
    return lines


def up_is_stopped(settings: Settings) -> bool:
    """Whether `threefold up` manages the system of these settings, but does not run now."""
    managed_by_up = all((settings.folder / "storage" / store.name).is_dir() for store in settings.store)
    return managed_by_up and is_free(settings.folder)


def _recovery_lines(
    extent: Extent | None, catalogue: Catalogue, trouble: ThreefoldError | None
) -> list[RenderableType]:
    if trouble:
        hint = trouble.hint or "run `threefold verify`"
        return [f"[red]The recovery points are unknown:[/] {escape(trouble.message)}", f"  hint: {escape(hint)}"]
    if not catalogue.summaries:
        return ["No snapshot yet, so no recovery is possible. Take one: threefold snapshot"]
    last = catalogue.summaries[-1]
    end = f", the log goes on to {extent.end}" if extent else ""
    mark = ", [yellow]with damaged pages[/]" if last.damaged_pages else ""
    return [f"Last snapshot {moment(last.stopped)} ({size(last.size)}{mark}){end}."]
