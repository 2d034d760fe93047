"""Prints the report with which the start of `threefold up` ends: the measured state, links, and what is left to do.

A finding of the check with which `up` begins is printed only if this report does not say the same.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Mapping, Sequence
from datetime import datetime
from itertools import groupby
from pathlib import Path
from typing import Any

from rich.console import RenderableType
from rich.markup import escape

from threefold.cli.shared.output import Finished, Output, remedy_for_user
from threefold.cli.status import details, summary
from threefold.cli.up.console import ConsoleAccess
from threefold.features.registered import FEATURES
from threefold.health.checks.subjects import ANSWERS
from threefold.health.checks.survival_notice import NO_LOCK
from threefold.health.status.json_form import status_json
from threefold.health.status.setup_list import has_connected_site
from threefold.health.status.status_lines import SetupItem
from threefold.health.status.system_status import ProtectionStatus, SystemStatus
from threefold.host.postgres_setup.existing_primary import ExistingPrimary
from threefold.host.up.existing_steps import ExistingPrimaryState, LastStep, recovery_steps
from threefold.host.up.job_schedule import shown
from threefold.host.up.own_steps import OwnPrimaryState
from threefold.host.up.restarts import with_hint
from threefold.host.up.stack import Stack
from threefold.kernel import local_files
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.output import words
from threefold.protect.guard.guard_wiring import guard_files
from threefold.protect.production.standing import ProductionRole
from threefold.protect.reports.stored_findings import finding_from
from threefold.protect.reports.survival import DELETABLE
from threefold.settings.home import Home, admin_option

Found = Mapping[str, Any]  # a finding of `threefold check --json`


def existing_report(
    stack: Stack,
    state: ExistingPrimaryState,
    setup: Sequence[SetupItem],
    console: ConsoleAccess,
    output: Output,
    *,
    installs: bool,
) -> None:
    """Print the report for an existing database."""
    home = state.home
    last = state.last
    facts = {
        "status": None,
        "sheet": state.sheet,
        "processes": _process_ids(stack),
        "schedule": state.due,
        "statements": list(last.statements),
        "manager": last.manager.record() if last.manager else None,
        "manager_steps": list(last.steps),
        "console": console.facts,
        "setup": [item.record() for item in setup],
        "services": list(state.services),
        "slot_statements": last.slot_statements,
    }
    lines: list[RenderableType] = [""]
    if isinstance(state.status, ThreefoldError):
        lines.append(f"[yellow]The state is unknown:[/] {escape(with_hint(state.status))}")
    else:
        facts["status"] = status_json(state.status, FEATURES)
        lines += _state_lines(state.status, output)
    lines += map(escape, console.lines)
    if output.verbose:
        lines += _details(home, state.due)
    lines.append(_undo_line(home))
    if not _is_replaced(state.status, home):  # otherwise these steps would be harmful, and the state has its own
        lines += _running(home, last, waits=state.commits_wait, as_services=bool(state.services))
    lines += _missing_lines(setup, installs=installs and not state.services)
    output.report(facts, *lines)


def own_report(stack: Stack, state: OwnPrimaryState, console: ConsoleAccess, output: Output, *, installs: bool) -> None:
    """Print the report for a folder with its own database."""
    home = stack.home
    port = stack.primary.place.port
    crm = home.settings.crm if home.settings.runs_crm else None
    is_demo = state.setup is None
    facts = {
        "primary": {"port": port, "user": "postgres", "password_file": home.folder / local_files.POSTGRES_PASSWORD},
        "stores": {store.name: store.endpoint for store in home.settings.store},
        "processes": _process_ids(stack),
        "crm": {"url": crm.public_url, **state.people} if crm else None,
        "plan": {"url": home.settings.plan.url()} if home.serves_plan else None,
        "console": console.facts,
        "sheet": state.sheet,
        "setup": [item.record() for item in state.setup or ()],
    }
    lines: list[RenderableType] = ["", "[bold green]Everything is running.[/]"]
    if state.status:
        lines += _state_lines(state.status, output)
    lines += map(escape, console.lines)
    lines += _crm_lines(home, state.people)
    if output.verbose or is_demo:
        lines += [*_plan_lines(home), *_psql_lines(home, port)]
    lines.append("To see the state: threefold status" + (f" --config {quoted(home.config)}" if is_demo else ""))
    lines.append(f"To stop, press Ctrl-C or run: threefold down {quoted(home.folder)}")
    lines += _missing_lines(state.setup or (), installs=installs)
    output.report(facts, *lines)


def stores_report(stack: Stack, primary: ExistingPrimary, output: Output) -> None:
    """Print the report of --stores-only."""
    home = stack.home
    stores = {store.name: store.endpoint for store in home.local_stores if store.name in stack.children}
    if stack.children:
        lines = [f"The storage servers run: {', '.join(stack.children)}."]
    else:
        lines = ["No storage server runs on this machine."]
    if home.owns_primary:
        lines.append("Run `threefold recover` in another terminal, without --start. Then stop this command.")
    else:
        lines += ["To recover the database and its files:", *map(escape, recovery_steps(home, primary))]
    output.report({"stores": stores}, *lines)


def _process_ids(stack: Stack) -> dict[str, int]:
    return {name: child.pid for name, child in stack.children.items()}


def _state_lines(status: SystemStatus, output: Output) -> list[RenderableType]:
    """Return what `threefold status` would print. The list of things to do names a missing drill."""
    if output.verbose:
        return [*details.protection_lines(status.protection, None), *details.other_lines(status), ""]
    return [*summary.protection_lines(status.protection), *summary.other_lines(status, with_routine=False)]


def _missing_lines(items: Sequence[SetupItem], *, installs: bool) -> Iterator[str]:
    """The end of the report: the entries that are not done, each with its command.

    ``installs`` says that the services are installed after the report.
    """
    missing = [item for item in items if not (item.done or (item.key == "reboot" and installs))]
    if missing:
        yield ""
        yield "[bold yellow]Still to do[/] before you leave it alone:"
    for command, alike in groupby(missing, key=lambda item: item.command):
        yield from (f"- {escape(item.text)}" for item in alike)
        if command:
            yield f"  {escape(command)}"


def _undo_line(home: Home) -> str:
    """Say that mistakes can be undone, and what to have at hand for that."""
    login = "" if home.settings.records.dsn else ", with the application's database login"
    return f"The console can undo a mistake{login}."


def _details(home: Home, due: Mapping[str, datetime]) -> Iterator[str]:
    """Yield what --verbose adds to the report: the way to undo a mistake, and the schedule."""
    yield f"To undo a mistake: threefold records changes --config {quoted(home.config)}"
    if due:
        yield "Next runs:"
        yield from (f"  {name:<9} {shown(time)}{', if one is due' * (name == 'drill')}" for name, time in due.items())


def _is_replaced(status: SystemStatus | ThreefoldError, home: Home) -> bool:
    """Decide whether the primary is replaced, by the measured state, or else by what the folder remembers."""
    standing = None if isinstance(status, ThreefoldError) else status.protection.standing.standing
    return (standing.role if standing else guard_files(home.settings).role()) is ProductionRole.REPLACED


def _running(home: Home, last: LastStep, *, waits: bool, as_services: bool) -> Iterator[str]:
    """The lines after the measured state."""
    if last.manager and last.steps:
        yield f"[bold yellow]One step is left.[/] To make saves wait for Threefold, tell {last.manager.tool}:"
        yield from (f"  {escape(step)}" for step in last.steps)
        yield from [escape(last.note)] if last.note else []
    elif last.statements:
        yield "[bold yellow]One step is left.[/] To make saves wait for Threefold, run as a superuser:"
        yield from (f"  {escape(statement)}" for statement in last.statements)
        yield f"Or stop this command, then:  threefold up {quoted(home.folder)} {escape(admin_option(home.folder))}"
    limit = home.settings.system.max_wait
    how_long = "" if limit is None else f" for about {words.duration(limit.total_seconds())}"
    state = "[bold]Threefold is running as services.[/]" if as_services else "[bold]Threefold is running.[/]"
    yield state + (f" Saves wait{how_long} while it is stopped." if waits and not as_services else "")
    yield "  the state: threefold status"
    if waits or last.is_open:
        purpose = "to leave Threefold" if as_services else "to take the wait back"
        yield f"  {purpose}: threefold down {quoted(home.folder)} --release"


def _crm_lines(home: Home, people: dict[str, Any]) -> list[str]:
    crm = home.settings.crm
    if crm is None or not home.settings.runs_crm:
        return []
    if home.settings.desk.here:
        return _desk_lines(home, crm.public_url, people)
    links = people.get("links", {})
    if not links:
        invite = f"threefold crm invite YOUR@ADDRESS --again --config {quoted(home.config)}"
        return [f"The CRM is at [bold]{crm.public_url}[/]. To enrol a device: {invite}"]
    lines = [
        f"The CRM is at [bold]{crm.public_url}[/].",
        "Each link enrols one device, within three days:",
    ]
    for role, link in links.items():
        lines += [f"  {people['people'][role]}, {role}:", f"    {link}"]
    return lines


def _desk_lines(home: Home, url: str, people: dict[str, Any]) -> list[str]:
    """Say where the desk is, how to sign in, and how to connect the site unless that is done."""
    lines = [f"The emergency desk is at [bold]{escape(url)}[/]."]
    if people:
        lines += ["Open this link within three days, to enrol your device:", f"  {people['links']['administrator']}"]
    else:
        config = escape(shlex.quote(str(home.config)))
        lines += ["To enrol another device:", f"  threefold crm invite YOUR@ADDRESS --again --config {config}"]
    if not has_connected_site(home.settings):
        kind, _, name = str(home.settings.desk.key).partition(":")
        place = home.settings.path(Path(name)) if kind == "file" else f"the variable {name}"
        lines += ["Then connect the site.", f"Run at the site: threefold desk connect {escape(url)} --admin postgres"]
        lines += [f"It asks for the key in {escape(str(place))}"]
    return lines


def _plan_lines(home: Home) -> list[str]:
    """The link itself is not shown: it never expires, and this output may go to a log."""
    if not home.serves_plan:
        return []
    return [
        f"The disaster plan is at [bold]{escape(home.settings.plan.url())}[/]. To get its secret link:",
        f"  threefold plan link --config {quoted(home.config)}",
    ]


def _psql_lines(home: Home, port: int) -> list[str]:
    password = quoted(home.folder / local_files.POSTGRES_PASSWORD)
    return [
        f"To connect to PostgreSQL, on port {port}:",
        f"  PGPASSWORD=$(cat {password}) psql -h 127.0.0.1 -p {port} -U postgres",
    ]


def quoted(path: Path) -> str:
    """Quote a path for the shell, and escape it for Rich's markup."""
    return escape(shlex.quote(str(path)))


class CheckFindings:
    """Shows at once what can keep the start from succeeding, and holds the rest until the state is measured."""

    def __init__(self, output: Output) -> None:
        self._output = output
        self._held: list[Found] = []

    def add(self, findings: Sequence[Found], *, refuses: bool) -> None:
        """Take the faults that the check has found. With ``refuses``, no report follows."""
        failed = [each for each in findings if each["level"] == "failed"]
        only_one_store = len(failed) == 1 and failed[0]["name"].endswith(ANSWERS)
        for each in findings:
            if refuses or self._output.shows_details or (each in failed and not only_one_store):
                self._warn(each)
            else:
                self._held.append(each)

    def show_rest(self, status: ProtectionStatus | None, setup: Sequence[SetupItem]) -> None:
        """Print the held findings that neither the state nor the list of things to do has."""
        ids = {each.id for each in status.assessment.reasons} if status else set()
        names = {f"store {each.name}{ANSWERS}" for each in status.stores if not each.answers} if status else set()
        if any(item.key == "stores" and not item.done for item in setup):
            ids.add("failure-domains")
        kinds = {DELETABLE, NO_LOCK} if any(item.key == "attack" and not item.done for item in setup) else set()
        for each in self._held:
            if each["id"] not in ids and each["id"].partition("/")[0] not in kinds and each["name"] not in names:
                self._warn(each)

    def _warn(self, found: Found) -> None:
        finding = finding_from(found)
        shown = finding if self._output.shows_details else finding.plain
        text = "\n  ".join([f"{found['name']}: {shown.text}", *remedy_for_user(shown.remedy).splitlines()])
        self._output.warn(Finished(text if self._output.shows_details else escape(text)))
