"""Runs the steps of `threefold up` (host/up) in the foreground, with the terminal for their notes and questions."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable, Coroutine, Mapping, Sequence
from functools import partial
from typing import Any, Final

from rich.markup import escape

from threefold.cli.shared import existing_database as database
from threefold.cli.shared.common import execute
from threefold.cli.shared.output import Finished, Output, for_user
from threefold.cli.up.console import UpConsole
from threefold.cli.up.log_printer import LogPrinter, append_to_log
from threefold.cli.up.news import News
from threefold.cli.up.options import UpOptions
from threefold.cli.up.question import answer_to, may_ask
from threefold.cli.up.resident_up import report_hand_over
from threefold.cli.up.shrink import Shrinker
from threefold.cli.up.start_report import CheckFindings, existing_report, own_report, quoted, stores_report
from threefold.cli.up.stopped import stop_report
from threefold.features.registered import FEATURES
from threefold.health.status.setup_list import setup_list
from threefold.health.status.status_lines import SetupItem
from threefold.host.postgres_setup.existing_primary import ExistingPrimary
from threefold.host.systemd.folder_services import running_services
from threefold.host.systemd.install import awaited_units, wait_until_started
from threefold.host.systemd.sudo import as_root
from threefold.host.systemd.unit_folder import units_of
from threefold.host.up import hand_over
from threefold.host.up.existing_steps import ExistingPrimaryState, ExistingPrimarySteps, create_lost_store
from threefold.host.up.flow import UpRequest, bring_up, guard_duty, run_with_guard
from threefold.host.up.own_steps import OwnPrimaryState, OwnPrimarySteps
from threefold.host.up.restarts import RestartCallbacks, with_hint
from threefold.host.up.servers import CommandOutput
from threefold.host.up.stack import Stack
from threefold.host.up.up_lock import HeldLock
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.installation import systemd_runs
from threefold.kernel.process.child_process import python_command, start_child, start_child_async
from threefold.protect.applications.unlogged_table import UnloggedTable
from threefold.protect.guard.guard_wiring import start_marks, stores_may_lack_commits
from threefold.settings.home import Home
from threefold.settings.home_folder import HomeFolder
from threefold.settings.no_credentials import credential_warnings

_TAKE_OVER_QUESTION: Final = "Type 'take over' to make this database production, or press Enter to leave it: "
_UNLOGGED_QUESTION: Final = (
    "  log     protect its rows; it is locked while PostgreSQL rewrites it\n"
    "  accept  it is a cache, and may come back empty\n"
    "Type 'log' or 'accept', or press Enter to stop: "
)

_POLL_S: Final = 0.5
_SERVICES_QUESTION: Final = "Install the services now, so that Threefold survives a reboot? [Y/n] "


def run_servers(home: Home, given: UpOptions, lock: HeldLock) -> ServiceOffer:
    """Run the folder's servers until `up` ends. Returns the installation of the services, which may still run."""
    output = given.output
    terminal = UpTerminal(output, installs=given.service, unlogged=given.unlogged)
    installer = ServiceOffer(home, output, requested=given.service)
    flow = partial(bring_up, reports=terminal.reports, new_store=given.new_store, offer_services=installer.offer)
    existing = None
    if home.owns_primary and not given.stores_only:
        work = partial(flow, primary=OwnPrimarySteps(_request(home, given), terminal))
    else:
        steps = existing = _existing_steps(home, given, terminal)
        work = partial(flow, primary=steps, shrink=Shrinker(lock, output, lambda: steps.primary.dsn).run)
    # With --stores-only, `up` is also a service.
    execute(run(home, output, work, with_guard=not given.stores_only), output, logs=given.stores_only)
    if not given.stores_only:
        start_marks(home.settings).forget_failure()  # no restart follows, so `status` has to say how to start again

    if hand_over.is_complete(home.folder):
        report_hand_over(output)
    elif existing is None:
        assurance = "" if stores_may_lack_commits(home.settings) else "; no confirmed save is lost"
        output.result({"stopped": True}, f"everything is stopped{assurance}")
    else:
        facts, lines = stop_report(home, existing.primary if existing.began else None, output)
        output.report(facts, *lines)
    return installer


def beside_services(home: Home, given: UpOptions, services: Sequence[str]) -> None:
    """Do what the services cannot: prepare the primary, as after a recovery. Starts no server, and returns."""
    output = given.output
    output.note(f"systemd already runs {home.folder}, so `threefold up` starts no server")
    if given.new_store is not None:
        create_lost_store(home, given.new_store)
    execute(_existing_steps(home, given, UpTerminal(output)).complete(services), output)


def protect_by_services(home: Home, given: UpOptions) -> bool:
    """Prepare a recovered primary, install the services, and return when they protect it. False if none has started."""
    output = given.output
    installed: dict[str, Any] = {}

    async def install() -> list[str]:
        try:
            installed.update(await _install_services(home, output))
        except ThreefoldError as error:
            if running_services(home.folder):  # `up` cannot run while they do
                # A fault of the console must not keep people from working. One of the other servers is raised here.
                servers = [unit.name for unit in units_of(home.folder) if unit.is_server]
                await wait_until_started(awaited_units(servers), SystemClock())
                output.warn(escape(with_hint(error)))
        return running_services(home.folder)

    if not execute(_existing_steps(home, given, UpTerminal(output)).protect_by_services(install), output):
        return False  # `up` protects by itself, and its own attempt reports the error
    if installed.pop("type", None):
        output.report(installed, f"The services run as {escape(installed['user'])}, and start at each boot.")
    return True


async def _install_services(home: Home, output: Output) -> dict[str, Any]:
    """Run `threefold service install`, and return its result. Raises its error."""
    arguments = ["service", "install", str(home.folder), "--json"]
    as_root(arguments)  # raises unless the command can become root, after it has kept our variables
    process = await start_child_async(python_command("threefold", *arguments, flags=["-P"]), stdout=subprocess.PIPE)
    printed, _ = await process.communicate()
    found = CommandOutput("service install", output.detail, output.warn)
    for line in printed.decode().splitlines():
        found.add("", line)
    return found.result(f"exit code {process.returncode}", despite_error=False)


def take_over_beside(home: Home, given: UpOptions) -> None:
    """Apply --take-over while another `threefold up` runs the servers."""
    output = given.output
    execute(_existing_steps(home, given, UpTerminal(output)).take_over_beside(), output)
    output.report(
        {"standing": {"state": "production"}},
        "This database is production. To follow its protection:",
        f"  threefold status --config {quoted(home.config)}",
    )


async def run(
    home: Home,
    output: Output,
    work: Callable[[Stack], Coroutine[Any, Any, None]],
    *,
    logs_to_files: bool = False,
    with_guard: bool = True,
) -> None:
    """Run ``work``, which starts the servers, and keep their logs until a signal or a failure stops them."""
    known = frozenset([*home.settings.warnings(), *credential_warnings(home.settings)])  # each server repeats them
    printer = LogPrinter(output, HomeFolder(home.folder), News(known))
    stack = Stack(home, SystemClock(), printer, pretty_logs=not output.as_json, logs_to_files=logs_to_files)
    duty = guard_duty(home) if with_guard else None
    await run_with_guard(home, stack, partial(work, stack), UpTerminal(output).reports, duty)


def _request(home: Home, given: UpOptions) -> UpRequest:
    # Settings without [console] may belong to a script or a unit that relies on the end of `up`.
    is_attended = "console" in home.settings.model_fields_set or sys.stderr.isatty()
    return UpRequest(
        agents=given.agent or (),
        new_store=given.new_store,
        stores_only=given.stores_only,
        take_over=given.take_over,
        recover=given.recover,
        must_protect=given.for_recover,
        stops_on_failure=given.stop_on_failure or not is_attended,
    )


def _existing_steps(home: Home, given: UpOptions, terminal: UpTerminal) -> ExistingPrimarySteps:
    """Prepare the steps with the login of --admin. Its changes go to the log, and with --verbose to the terminal."""

    def show(change: str) -> None:
        append_to_log(home, "admin", change)
        given.output.detail(f"  {change}")

    administrator = database.administrator(given.admin, home, given.output, show) if given.admin else None
    return ExistingPrimarySteps(home, _request(home, given), terminal, administrator)


class UpTerminal:
    """The dialogue of both kinds of steps. host/up describes its methods."""

    features = FEATURES

    def __init__(self, output: Output, *, installs: bool = False, unlogged: str | None = None) -> None:
        """Print to ``output``. ``installs`` says that --service was given, and ``unlogged`` is that option."""
        self.reports = RestartCallbacks(self._warn, output.note)
        self._output = output
        self._installs = installs and systemd_runs()
        self._unlogged = unlogged
        self._findings = CheckFindings(output)

    def _warn(self, text: str) -> None:
        """Print a plain warning. Only the terminal reads markup."""
        is_rendered = not (self._output.as_json or self._output.as_log)
        typed = for_user(text)
        self._output.warn(Finished(escape(typed) if is_rendered else typed))

    def note_of_recovery(self, text: str) -> None:
        if self._output.shows_details:
            self._output.note(text)
        elif self._output.is_news(text):
            self._output.note(str(text))

    def add_findings(self, findings: Sequence[Mapping[str, Any]], *, refuses: bool) -> None:
        self._findings.add(findings, refuses=refuses)

    async def confirms_take_over(self, situation: str) -> bool:
        if not may_ask(self._output):
            return False
        self._warn(situation)
        return await answer_to(_TAKE_OVER_QUESTION) == "take over"

    async def choose_for(self, table: UnloggedTable) -> str | None:
        if self._unlogged or not may_ask(self._output):
            return self._unlogged
        self._warn(f"the table {table} is unlogged, so a recovery gives it empty")
        return await answer_to(_UNLOGGED_QUESTION)

    async def start_console(self, stack: Stack) -> None:
        await UpConsole(stack, self._output).start()

    async def show_console(self, stack: Stack) -> None:
        console = await UpConsole(stack, self._output).access()
        self._output.note("\n".join(console.lines))

    def show_stores(self, stack: Stack, primary: ExistingPrimary) -> None:
        stores_report(stack, primary, self._output)

    async def report_existing(self, stack: Stack, state: ExistingPrimaryState) -> list[SetupItem]:
        console = await UpConsole(stack, self._output).access()
        protection = None if isinstance(state.status, ThreefoldError) else state.status.protection
        setup = setup_list(state.home.settings, protection, FEATURES)
        self._findings.show_rest(protection, setup)
        existing_report(stack, state, setup, console, self._output, installs=self._installs)
        return setup

    async def report_own(self, stack: Stack, state: OwnPrimaryState) -> None:
        console = await UpConsole(stack, self._output).access()
        own_report(stack, state, console, self._output, installs=self._installs)


class ServiceOffer:
    """Runs `threefold service install` beside `up`. That command ends `up` when the services protect."""

    def __init__(self, home: Home, output: Output, *, requested: bool) -> None:
        """Prepare `threefold service install` for the folder. ``requested`` says that --service was given."""
        self._arguments = ["service", "install", str(home.folder), *output.options]
        self._output = output
        self._requested = requested
        self._process: subprocess.Popen[bytes] | None = None

    async def offer(self, items: Sequence[SetupItem]) -> None:
        """Install if that was requested, or if the person at the terminal agrees. A failure leaves `up` running."""
        is_missing = any(item.key == "reboot" and item.done is False for item in items)
        if not (self._requested or (is_missing and await self._agrees())):
            return
        if not systemd_runs():
            self._output.warn("--service needs systemd, which does not run here, so `threefold up` keeps running")
            return
        try:
            as_root(self._arguments)  # raises unless the command can become root, after it has kept our variables
            self._process = start_child(python_command("threefold", *self._arguments, flags=["-P"]))
        except (ThreefoldError, OSError) as error:
            self._output.warn(with_hint(error))
            return
        while self._process.poll() is None:
            await SystemClock().sleep(_POLL_S)
        self._process = None
        self._output.warn("the services have not taken over, so `threefold up` keeps running")

    def wait(self) -> int | None:
        """After the end of `up`: wait for the installation, and return its exit code. None if none runs."""
        return self._process.wait() if self._process else None

    async def _agrees(self) -> bool:
        """Offer the installation to the person at the terminal, if there is one and systemd runs."""
        return systemd_runs() and may_ask(self._output) and await answer_to(_SERVICES_QUESTION) in {"", "y", "yes"}
