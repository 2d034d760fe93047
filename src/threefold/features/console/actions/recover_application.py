"""The action for a disaster: it recovers the successor of a lost primary, with its files.

It deletes nothing. The folder of an interrupted recovery stays, and the same action continues there.

The action proposes and checks the folder into which it recovers. The folder is never one of Threefold's own, except the
data folder of a database that `threefold up` runs. Its job can run as root, so it also refuses the operating system's
folders and hidden ones, from which other programs read settings.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from threefold.features.console.actions.action import ConsoleAction, Fields, Preview
from threefold.features.console.console_visit import Visit
from threefold.features.console.jobs.job_record import ConsoleJob, command_text
from threefold.features.console.planned_recovery import (
    HistoryField,
    plan_recovery,
    read_target,
    refusal_facts,
    target_text,
    target_words,
)
from threefold.features.failover.switch_host import why_no_primary_here
from threefold.host.init.own_folders import own_parent
from threefold.host.init.service_state import production_dir, service_state_dir
from threefold.host.systemd.account import find_account
from threefold.kernel.errors import BadInput, Refused, ThreefoldError
from threefold.kernel.installation import ROOT_JOBS, job_may_write
from threefold.kernel.network.loopback import is_loopback
from threefold.postgres.binaries import account
from threefold.protect.components import Components, journal_of
from threefold.recover.before.first_questions import protected_server
from threefold.recover.before.takeover_checks import refuse_during_switch
from threefold.recover.files.files_request import FilesRequest, only_files_remain
from threefold.recover.folder.destination import existing_parent
from threefold.recover.folder.lasting_place import parent_among, temporary_parent
from threefold.recover.folder.marker import has_marker, read_marker
from threefold.recover.folder.temporary_copy import TemporaryCopy
from threefold.recover.machine.clusters import cluster_on
from threefold.recover.machine.first_checks import check_addresses, check_first, inaccessible_parent, was_used
from threefold.recover.plan.targets import Latest, Target
from threefold.recover.point.protected_server import FRESH
from threefold.recover.point.stored_histories import has_history
from threefold.settings.deployment_reader import ownership_of
from threefold.settings.sections.sections import Settings, Site

_SYSTEM_FOLDERS: Final = ("/bin", "/boot", "/etc", "/lib", "/lib64", "/proc", "/sbin", "/sys", "/usr", "/var/spool")
_DEBIAN: Final = Path("/var/lib/postgresql")
_ANOTHER: Final = "name another folder"

_NAME = "recover-application"
_TITLE = "Recover the application"
_SHUTDOWN_S = 10.0
_INSTEAD = "for an earlier state, recover a copy or undo the change; to replace this server, stop it first"

_LATER = (
    "say that the application can start as soon as the database, the keys and the small sets are there; "
    "the large sets then follow, newest files first"
)


def choose_folder(visit: Visit, site: Site, typed: str, action: str) -> Path:
    """The folder that the operator has typed, or else a proposal. Raises BadInput."""
    if typed := typed.strip():
        folder = _parse(typed)
        _check(visit, site, folder)
        return folder
    for folder in (*_unfinished(visit, action), *_proposals(visit.system.settings, site)):
        with suppress(BadInput):
            _check(visit, site, folder)
            return folder
    raise BadInput("the console found no folder for production outside Threefold's own", hint=_how_to_allow())


def folder_warnings(settings: Settings, site: Site, folder: Path) -> Iterator[str]:
    if _is_run_by_up(settings, site, folder):
        return
    if ownership_of(settings).owns_primary and site.data_dir:
        yield f"`threefold up` runs only the database in `{site.data_dir}`, and will not start this one"
    if parent := temporary_parent(folder):
        yield f"the system can empty `{parent}`: production needs a lasting folder"


def _parse(text: str) -> Path:
    folder = Path(text)
    if not folder.is_absolute() or not text.isprintable() or any(part.startswith(".") for part in folder.parts):
        raise BadInput(
            f"invalid folder {text!r}",
            hint=f"give its whole path, without hidden folders and `..`, such as `{_DEBIAN}/production`",
        )
    return folder


def _unfinished(visit: Visit, action: str) -> Iterator[Path]:
    """The folders of earlier jobs that the same action continues."""
    for job in visit.console.jobs.of_system(visit.system_name):
        with suppress(OSError):
            if job.action == action and read_marker(Path(job.facts["into"])).is_unfinished:
                yield Path(job.facts["into"])


def _proposals(settings: Settings, site: Site) -> Iterator[Path]:
    name = settings.system.name
    yield from (each.absolute() for each in (site.data_dir, settings.sites()[1].data_dir) if each)
    beside = settings.folder.absolute().parent / f"{name}-database"
    if state := service_state_dir():
        yield production_dir(state) / name
    elif not temporary_parent(settings.folder):  # a trial in a temporary folder stays there
        yield from [_DEBIAN / name] * _DEBIAN.is_dir()
        yield from (Path("/srv", beside.name), Path(os.path.expanduser("~"), beside.name))  # noqa: PTH111 - never raises
    yield beside


def _check(visit: Visit, site: Site, folder: Path) -> None:
    settings = visit.system.settings
    if _is_run_by_up(settings, site, folder):
        return
    if parent := own_parent(settings, folder, visit.console.folder):
        raise BadInput(
            f"`{folder}` is in Threefold's own folder `{parent}`",
            hint=f"{_ANOTHER}: removing Threefold must not delete the database",
        )
    if parent := parent_among(folder, map(Path, _SYSTEM_FOLDERS)):
        raise BadInput(f"`{folder}` is in the operating system's folder `{parent}`", hint=_ANOTHER)
    user = find_account("postgres") if ROOT_JOBS in os.environ else None
    try:
        above, closed = existing_parent(folder.parent), inaccessible_parent(user or account(), folder)
        read_marker(folder)
    except OSError as error:
        raise BadInput(f"cannot use `{folder}`: {error.strerror}", hint=_ANOTHER) from None
    if not (above.is_dir() and job_may_write(above)):  # the server's log is next to its folder
        raise BadInput(f"the console cannot write to `{above}`", hint=_how_to_allow())
    if closed:
        raise BadInput(
            f"PostgreSQL's user has no access to `{closed}`", hint=f"{_ANOTHER}, or run `chmod o+x {closed}`"
        )


def _is_run_by_up(settings: Settings, site: Site, folder: Path) -> bool:
    is_sites = site.data_dir is not None and os.path.realpath(folder) == os.path.realpath(site.data_dir)
    return is_sites and ownership_of(settings).owns_primary


def _how_to_allow() -> str:
    if state := service_state_dir():
        return f"name a folder in `{production_dir(state)}`, or add one to `ReadWritePaths=` of the console's units"
    return (
        "name a folder that the console's user can create. If the console is a service, "
        "`threefold service install` prepares one"
    )


async def _prepare(visit: Visit, fields: Fields) -> Preview:
    settings, asked = visit.system.settings, {"asks_folder": False, "into": fields.get("into", "")}
    history = HistoryField(fields.get("history", ""))
    try:
        if obstacle := why_no_primary_here():
            raise Refused(obstacle, hint="use `docker compose run --rm recover`, or a console outside a container")
        target = read_target(fields.get("to", ""), fields.get("zone", ""), visit.console.clock.now())
        async with visit.system.parts() as parts:
            planned, active = await asyncio.gather(plan_recovery(parts, target, history), _active_site(parts))
            site = active if is_loopback(active.listen) else settings.sites()[1]
            asked["asks_folder"] = True
            asked["into"] = str(into := choose_folder(visit, site, fields.get("into", ""), _NAME))
            if not (files_only := only_files_remain(into, target) and has_history(into, history.number)):
                _refuse_empty_cluster(site)
                await _refuse_working_primary(parts)
                await refuse_during_switch(parts, into)
                await asyncio.to_thread(_check_place, into, site)
            if not has_marker(into):
                planned.check_room(into)
    except ThreefoldError as error:
        return Preview(_TITLE, "", [], [], "", refusal=error, facts=refusal_facts(error) | asked | history.facts)
    (host, port), to = _address(site), target_text(target)
    arguments = [
        "recover",
        f"--to={to}",
        f"--into={into}",
        "--start",
        f"--port={port}",
        "--production",
        "--only-if-lost",
        *history.arguments,
    ]
    may_follow = any(not each.is_bucket for each in settings.files)
    later = may_follow and fields.get("files") == "later"
    start = f"start it on `{site.listen}` for production, with its subscriptions, scheduled jobs and archiving"
    warm = "this system has a standby; if that still runs, a fail-over is faster"
    return Preview(
        _TITLE,
        _TITLE,
        [*arguments, *["--files-later"] * later, *[f"--set=listen_addresses={host}"] * (host != "127.0.0.1")],
        happens=[
            *([f"keep the database in `{into}`, which is recovered"] if files_only else [*planned.steps(into), start]),
            *_files_steps(settings, into),
            *[_LATER] * later,
            "tell you what starts PostgreSQL after a reboot, or the command that sets this up",
        ],
        takes=planned.takes,
        loses=_loses(settings, target, history.number, may_lack_work=planned.may_lack_work),
        warnings=[
            *planned.warnings,
            *[warm] * (settings.recovery.standby == "warm"),
            *folder_warnings(settings, site, into),
        ],
        needs_name=True,
        agreed=history.chosen,
        fields={"to": to, "into": str(into), "files": "later" * later},
        facts={
            **asked,
            **history.facts,
            "address": site.listen,
            "moved": site != active,
            "to": to,
            "may_follow": may_follow,
            "files": "later" * later,
            "crm": command_text(["crm", "serve"], str(visit.system.config.absolute())) if settings.runs_crm else "",
        },
    )


async def _active_site(parts: Components) -> Site:
    switched = [each.target for each in (await journal_of(parts).read()).all if each.took_over]
    sites = parts.settings.sites()
    return next((each for each in sites if [each.name] == switched[-1:]), sites[0])


def _address(site: Site) -> tuple[str, str]:
    host, _, port = site.listen.rpartition(":")
    return host.strip("[]"), port


def _refuse_empty_cluster(site: Site) -> None:
    """On a new machine, the package's cluster answers at the address of the lost database."""
    if (cluster := cluster_on(port := _address(site)[1])) and cluster.is_empty:
        hint = f"stop it and keep it from starting at boot, which deletes nothing: `{cluster.retire_command}`"
        raise Refused(f"{cluster} has port {port}", hint=hint)


async def _refuse_working_primary(parts: Components) -> None:
    server = protected_server(parts)
    address, report = await asyncio.gather(server.answering(), server.last_report())
    if address:
        raise Refused(f"the database still answers at {address}", hint=_INSTEAD)
    if report and report.streaming and abs(parts.clock.now() - report.at) <= FRESH:
        hint = f"if both have just failed, reload this page in {FRESH.seconds} s; {_INSTEAD}"
        raise Refused("Threefold was receiving the changes of the database some seconds ago", hint=hint)


def _check_place(into: Path, site: Site) -> None:
    """The command's checks, with hints that name settings instead of options."""
    host, port = _address(site)
    try:
        check_first(into, None)
    except Refused as error:
        hint = "nothing is overwritten: start the database there if it is intact, or else name another folder"
        raise Refused(error.message, hint=hint) from None
    try:
        check_addresses({"port": port, "listen_addresses": host}, account())
    except BadInput as error:
        hint = f"free `{site.listen}`, or name another address in the settings"
        if cluster := cluster_on(port):
            hint += f". To stop {cluster}, and keep it from starting at boot: `{cluster.retire_command}`"
        raise BadInput(error.message, hint=hint) from None


def _files_steps(settings: Settings, into: Path) -> list[str]:
    beside = FilesRequest(into).folder
    return [
        f"restore the files of {each.name} into `{beside / each.name}`"
        if each.is_bucket
        else f"restore the files of {each.name} into `{settings.path(Path(each.path)).absolute()}`, or into "
        f"`{beside / each.name}` if that path has other files"
        for each in settings.files
    ]


def _loses(settings: Settings, target: Target, history: int | None, *, may_lack_work: bool) -> str:
    if history:
        return f"The application continues with only the changes of history {history}, up to {target_words(target)}."
    if not isinstance(target, Latest):
        return f"The application continues without the changes after {target_words(target)}."
    if may_lack_work:
        return "Any work that was saved while the stores were not reached: see the warning. Nothing is overwritten."
    if settings.system.durability == "async":
        return "The last changes before the disaster, because saves did not wait for the stores."
    return "No change that was saved while the system was protected. Nothing is overwritten."


def _stop_unfinished(job: ConsoleJob) -> None:
    """The server outlives a killed command. It is stopped, so that the recovery can continue, unless it is in use."""
    into = Path(job.facts["into"])
    if read_marker(into).is_unfinished and not was_used(into):
        TemporaryCopy(into.parent, into.name, shutdown_s=_SHUTDOWN_S, data=into).end_processes()


ACTIONS = [ConsoleAction(_NAME, "/points", _prepare, clean_up=_stop_unfinished, group="switch")]
