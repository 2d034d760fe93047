"""Runs all servers of a folder in the foreground, for `threefold up`."""

from __future__ import annotations

import asyncio
import os
import shlex
import signal
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Final

from rich.markup import escape

from threefold.assembly.bootstrap.guard import stop_guard
from threefold.assembly.bootstrap.recovery_sheet import facts_of_primary, write_sheet
from threefold.assembly.bootstrap.setup_list import setup_list
from threefold.assembly.bootstrap.status import open_for_status, read_status
from threefold.assembly.local.existing_primary import ExistingPrimary
from threefold.assembly.local.file_agents import agent_names, local_agents, local_paths, unasked_agents
from threefold.assembly.local.home import Home
from threefold.assembly.local.lost_primary import FolderContents, check_primary_folder
from threefold.assembly.local.primary import places_of
from threefold.assembly.local.primary_watch import watch_primary
from threefold.assembly.local.restarts import RestartCallbacks
from threefold.assembly.local.schedule import Job, Schedule
from threefold.assembly.local.stack import Stack
from threefold.assembly.local.up_lock import AS_SERVICE
from threefold.cli.shared.output import Output, Terminal
from threefold.cli.up.console import UpConsole
from threefold.cli.up.guard import ensure_guard, keep_guard, runs_guard
from threefold.cli.up.services import Installer, give_up_servers, missing_lines
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import NotFound, ThreefoldError, Unavailable
from threefold.kernel.tasks import cancel_and_wait
from threefold.operations.status.system_status import ProtectionStatus
from threefold.service.notify import notify_ready

_COLOURS: Final = {"S1": "cyan", "S2": "magenta", "S3": "yellow", "protect": "green", "crm": "blue"}
_STOPPED_HINT: Final = "all other servers were stopped; start them again with `threefold up`"


async def run(
    home: Home,
    output: Output,
    work: Callable[[Stack], Coroutine[Any, Any, None]],
    *,
    logs_to_files: bool = False,
    with_guard: bool = True,
) -> None:
    """Run ``work``, which starts the servers, until it fails or a signal arrives. Then stop them.

    Raises Unavailable if PostgreSQL had ended before the signal.
    """
    console = Terminal(stderr=True)

    def print_log_line(process: str, line: str) -> None:
        if output.as_json:
            output.line("log", {"process": process, "line": line})
        elif not output.quiet:
            console.print(f"[{_COLOURS.get(process, 'bold')}]{process:>8}[/] {escape(line)}", soft_wrap=True)

    stop = asyncio.Event()
    _handle_signals(stop)
    stack = Stack(home, SystemClock(), print_log_line, pretty_logs=not output.as_json, logs_to_files=logs_to_files)
    reports = RestartCallbacks(output.warn, output.note)
    beside = [asyncio.create_task(give_up_servers(home, stack))]
    if with_guard:
        ensure_guard(home, reports)  # first: commits may be waiting already, and the stores may be away
        beside.append(asyncio.create_task(keep_guard(home, reports, SystemClock())))
    stop_requested = asyncio.create_task(stop.wait())
    servers = asyncio.create_task(work(stack))
    try:
        await asyncio.wait({stop_requested, servers}, return_when=asyncio.FIRST_COMPLETED)
        if servers.done():
            await servers
    finally:
        for task in (stop_requested, servers):
            task.cancel()
        await asyncio.gather(stop_requested, servers, return_exceptions=True)
        await cancel_and_wait(*beside)
        try:
            if stack.started:
                output.note(f"stopping: {', '.join(stack.started)}")
        finally:  # the note raises an error if the terminal is closed
            await stack.stop()
            if home.owns_primary and runs_guard(home):  # its PostgreSQL has stopped too
                stop_guard(home.settings)
    if stack.failure:
        raise Unavailable(stack.failure, hint=_STOPPED_HINT)


def _handle_signals(stop: asyncio.Event) -> None:
    loop = asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, stop.set)
    terminals = [file for file in (1, 2) if os.isatty(file)]

    def stop_without_terminal() -> None:
        """Send the output to /dev/null, because writing to a closed terminal fails, and would disturb the shutdown."""
        devnull = os.open(os.devnull, os.O_WRONLY)
        for file in terminals:
            os.dup2(devnull, file)
        stop.set()

    if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:  # nohup sets this, to run without a terminal
        loop.add_signal_handler(signal.SIGHUP, stop_without_terminal)


async def run_with_own_primary(
    stack: Stack,
    output: Output,
    *,
    recover: bool,
    new_store: str | None,
    agents: Sequence[str],
    stays: bool,
    prepare: Callable[[Stack], Awaitable[None]] | None = None,
    installer: Installer | None = None,
) -> None:
    """``stays``: keep running when PostgreSQL, the DRaaS server or the CRM ends. ``prepare``: a last step."""
    output.note("starting three storage servers")
    await stack.start_stores(but=new_store)
    reports = RestartCallbacks(output.warn, output.note)
    stack.restart_stores(reports)
    await stack.recover_primary(recover, output.note)
    if new_store is not None:
        await begin_store(stack, new_store, reports)
    is_new = check_primary_folder(stack.primary.place.folder) is FolderContents.NOTHING
    output.note("starting PostgreSQL" + (" (first start: creating the database)" if is_new else ""))
    await stack.start_primary()
    output.note("starting the DRaaS server")
    await stack.start_standby()
    await stack.start_protect()
    if started := await start_agents(stack, agents, reports):
        awaited = [name for name in started if name in stack.home.settings.files_standbys]
        await ExistingPrimary(stack.primary.conninfo()).until_confirming(awaited, SystemClock(), output.note)
        await stack.primary.make_synchronous()
    snapshots, _ = await snapshots_and_timeline(stack)
    if not snapshots:
        output.note("taking the first snapshot")
        await stack.run("snapshot")
    console = UpConsole(stack, output)
    await console.start()
    people = await _start_crm(stack, output)
    await stack.start_alerts(reports)
    if prepare is not None:
        await prepare(stack)
    links = await console.facts()
    home = stack.home
    port = stack.primary.place.port
    setup = setup_list(home.settings, await _protection(home)) if installer else []
    facts = {
        "primary": {"port": port, "user": "postgres", "password_file": home.folder / "secrets/postgres.password"},
        "stores": {store.name: store.endpoint for store in home.settings.store},
        "processes": {name: child.pid for name, child in stack.children.items()},
        "crm": {"url": home.settings.crm.public_url, **people} if home.settings.crm else None,
        "plan": {"url": home.settings.plan.url()} if home.serves_plan else None,
        "console": links,
        "sheet": await renew_sheet(home, stack.primary.conninfo(), output),
        "setup": [item.record() for item in setup],
    }
    notify_ready()
    output.result(
        facts,
        "",
        "[bold green]Everything is running.[/]",
        *map(escape, console.lines(links)),
        *_crm_lines(home, people),
        *_plan_lines(home),
        f"To connect to PostgreSQL, on port {port}:",
        f"  PGPASSWORD=$(cat {quoted(home.folder / 'secrets/postgres.password')}) psql -h 127.0.0.1 -p {port} "
        "-U postgres",
        "To see the status, in another terminal:",
        f"  threefold status --config {quoted(home.config)}",
        "To stop everything: Ctrl-C, or in another terminal:",
        f"  threefold down {quoted(home.folder)}",
        "",
        *missing_lines(setup),
    )
    background = [asyncio.create_task(installer.offer(setup))] if installer else []
    if AS_SERVICE not in os.environ:  # the services have timers
        schedule = Schedule(home.folder / "schedule.json", home.settings.system.name, SystemClock(), reports)
        background.append(asyncio.create_task(schedule.run(partial(run_job, stack))))
    try:
        if stays:
            await watch_primary(stack, SystemClock(), reports, partial(_after_the_primary, stack))
        raise Unavailable(await stack.wait_for_failure(), hint=_STOPPED_HINT)
    finally:
        await cancel_and_wait(*background)


async def renew_sheet(home: Home, dsn: str, output: Output) -> Path | None:
    """Write the recovery sheet again, with what the server needs today. A failure is a warning."""
    try:
        facts = await facts_of_primary(dsn)
        return write_sheet(home.settings, facts, SystemClock().now()) if facts else None
    except ThreefoldError as error:
        output.warn(escape(error.message))
        return None


async def snapshots_and_timeline(stack: Stack) -> tuple[list[dict[str, Any]], int | None]:
    """List the snapshots, and find the current timeline. `list` waits for stores that are too slow for `status`."""
    status = await stack.run("status")
    if status["trouble"]:
        with suppress(NotFound):  # neither a log nor a snapshot
            status |= await stack.run("list")
    # A beacon can be outdated, and the log can lack its first entry on a new timeline.
    timelines = [each["timeline"] for each in (status["leader"], status["log"]) if each]
    return status["snapshots"], max(timelines, default=None)


async def run_job(stack: Stack, job: Job) -> str:
    result = await stack.run(job.verb, *job.options)
    return "not due" if result.get("due") is False else "done"


async def _protection(home: Home) -> ProtectionStatus | None:
    with suppress(ThreefoldError):
        async with open_for_status(home.settings, None) as parts:
            return (await read_status(parts, used_s=0)).protection
    return None


def _after_the_primary(stack: Stack) -> str:
    home, place = stack.home, stack.primary.place
    folder, config = shlex.quote(str(home.folder)), shlex.quote(str(home.config))
    lines = [
        "The stores, the console and the other servers keep running.",
        f"  To start PostgreSQL again: Ctrl-C, then: threefold up {folder}",
    ]
    if not stack.primary.failed_over:
        lines += [f"  If {place.folder} is lost, add --recover."]
        if len(places_of(home)) > 1:
            lines += [f"  Or fail over, in the console or with: threefold failover --here --config {config}"]
    return "\n".join(lines)


async def begin_store(stack: Stack, name: str, reports: RestartCallbacks) -> None:
    is_empty = await stack.begin_store(name)
    stack.restart_stores(reports)
    reports.note(
        f"{name} is empty: it is filled from the other stores, and then votes again (see threefold status)"
        if is_empty
        else f"{name} still has its objects: nothing was changed"
    )


async def start_agents(stack: Stack, chosen: Sequence[str], reports: RestartCallbacks) -> list[str]:
    """Start the files agents of this host, and return their standby names. ``chosen``: the values of --agent."""
    settings = stack.home.settings
    here = local_agents(settings, chosen)
    for name in agent_names(settings):
        paths = ", ".join(map(str, local_paths(settings, name)))
        if name in here:
            reports.note(f"starting the files agent {name}")
        elif not chosen and name in unasked_agents(settings):
            reports.warn(
                f"the files agent {name} is not started here until one of its paths exists: {paths}. "
                f"If another host has them, run there: threefold files run --standby {name}"
            )
            stack.start_agent_later(name, reports)
        else:
            reports.warn(
                f"the files agent {name} is not started here. On the host that has {paths or 'its bucket'}, run: "
                f"threefold files run --standby {name}. If that is this host, start `up` with --agent {name}"
            )
    await stack.start_agents(here, reports)
    return here


async def _start_crm(stack: Stack, output: Output) -> dict[str, Any]:
    """Start the CRM, with a sample company if it is empty. Returns new links that enrol devices, and their users."""
    home = stack.home
    if home.settings.crm is None:
        return {}
    if await asyncio.to_thread(stack.primary.crm_is_empty):
        output.note("creating the CRM's tables and a sample company")
        people = await stack.run("crm sample")
        output.note("starting the CRM")
        await stack.start_crm()
        return {} if AS_SERVICE in os.environ else people  # the links would stay in the journal
    output.note("starting the CRM")
    await stack.start_crm()
    try:
        return {} if AS_SERVICE in os.environ else await stack.run("crm links")
    except ThreefoldError as error:  # the CRM works without them
        output.warn(f"cannot create new links for the CRM: {error.message}")
        return {}


def quoted(path: Path) -> str:
    """Quote a path for the shell, and escape it for Rich's markup."""
    return escape(shlex.quote(str(path)))


def _crm_lines(home: Home, people: dict[str, Any]) -> list[str]:
    crm = home.settings.crm
    if crm is None:
        return []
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


def _plan_lines(home: Home) -> list[str]:
    """The link itself is not shown: it never expires, and this output may go to a log."""
    if not home.serves_plan:
        return []
    return [
        f"The disaster plan is at [bold]{escape(home.settings.plan.url())}[/]. To get its secret link:",
        f"  threefold plan link --config {quoted(home.config)}",
    ]
