"""`threefold status`: measures whether the database is protected now, and shows the state of its parts.

With ``--accept-loss``, it records the decision to go on without the commits that a new primary lacks.
"""

from __future__ import annotations

import getpass
import io
import os
import socket
import time
from contextlib import redirect_stderr
from dataclasses import replace

import typer
from rich.markup import escape

from threefold.cli.shared.common import ask_opener, execute
from threefold.cli.shared.find_settings import all_systems
from threefold.cli.shared.lost_settings import naming_other_systems
from threefold.cli.status import details, plugin_line, summary
from threefold.cli.status.all_systems import systems_lines
from threefold.cli.status.options import StatusOptions
from threefold.cli.status.released import with_release_as_cause
from threefold.features.registered import FEATURES
from threefold.health.checks.site_stores import site_finding
from threefold.health.checks.survival_notice import worth_saying
from threefold.health.status.collector import read_protection, read_status, read_systems
from threefold.health.status.json_form import loss_json, status_json, systems_json
from threefold.health.status.system_status import ProtectionStatus
from threefold.host.up.up_lock import is_free
from threefold.kernel import local_files
from threefold.kernel.errors import BadInput, ThreefoldError
from threefold.kernel.machine.open_files import raise_open_file_limit
from threefold.kernel.output.words import sentence
from threefold.protect.components import open_unchecked
from threefold.protect.reports.lost_commits import describe
from threefold.protect.reports.stored_losses import StoredLosses
from threefold.settings.deployment_reader import deployment_of, ownership_of
from threefold.settings.no_credentials import credential_remedies
from threefold.settings.sections.sections import Settings
from threefold.storage.quorum.recovery_reader import read_extent
from threefold.storage.stores.connecting.connection_policy import CallerRole


def status(given: StatusOptions) -> None:
    if given.accept_loss is not None:
        execute(accept_loss(given), given.output)
        return
    if given.check:
        raise typer.Exit(_check(given))
    if given.all_systems:
        systems = _all_systems(given)
        given.output.report(systems_json(systems), *systems_lines(systems, verbose=given.verbose))
    else:
        execute(_status(given), given.output, role=CallerRole.MONITOR)


async def _status(given: StatusOptions) -> None:
    settings = given.settings
    output = given.output
    notes = summary.site_notes(site_finding(settings))
    note = output.note if output.shows_details else notes.append
    remedies = [] if output.shows_details else credential_remedies(settings)
    for warning in [] if output.shows_details else settings.warnings():  # with details, reading the settings has warned
        output.warn(warning)

    def show(found: ProtectionStatus) -> None:
        if not output.as_json:
            stopped = not any(store.answers for store in found.stores) and up_is_stopped(settings)
            folder = settings.folder if stopped else None
            if output.verbose:
                output.report({}, *details.protection_lines(found, folder))
            else:
                has_database = stopped and ownership_of(settings).owns_primary
                found = with_release_as_cause(found, settings, stores_stopped=stopped)
                output.report({}, *summary.protection_lines(found, folder, has_database=has_database))

    async with naming_other_systems(settings), open_unchecked(settings, given.opener, ask_opener) as parts:
        whole = await read_status(parts, FEATURES, used_s=time.process_time(), note=note, early=show)
    rest = details.other_lines(whole) if output.verbose else summary.other_lines(whole, notes)
    survival = whole.protection.survival
    if output.verbose or whole.protection.assessment.holds:  # an outage is more urgent
        rest = [*rest, *summary.attack_lines(survival if output.verbose else worth_saying(settings, survival))]
    output.report(status_json(whole, FEATURES), *rest, *map(escape, remedies))


def _check(given: StatusOptions) -> int:
    """Print one line, and return the exit code.

    A monitoring system reads only stdout and the exit code. So every error is reported as UNKNOWN, and stderr is empty.
    """
    with redirect_stderr(io.StringIO()):
        try:
            if given.all_systems:
                text, code = plugin_line.of_all(_all_systems(given))
            else:
                text, code = plugin_line.of_one(execute(_protection(given), given.output, role=CallerRole.MONITOR))
        except ThreefoldError as error:
            text, code = plugin_line.failed(error.message)
        except Exception as error:  # noqa: BLE001 - a monitoring system cannot show a traceback
            text, code = plugin_line.failed(f"{type(error).__name__}: {error}")
    if given.as_json:
        given.output.result({"check": text, "exit_code": code})
    else:
        typer.echo(text)
    return code


async def _protection(given: StatusOptions) -> ProtectionStatus:
    async with open_unchecked(given.settings, given.opener) as parts:
        return await read_protection(parts, FEATURES, used_s=time.process_time())


def _all_systems(given: StatusOptions) -> list[ProtectionStatus]:
    raise_open_file_limit()
    return execute(read_systems(all_systems(), given.opener, FEATURES), given.output, role=CallerRole.MONITOR)


def up_is_stopped(settings: Settings) -> bool:
    """Whether `threefold up` manages the system of these settings, but does not run now."""
    if deployment_of(settings).services_replace_up:
        return False
    has_local_stores = any((settings.folder / local_files.STORAGE / store.name).is_dir() for store in settings.store)
    return has_local_stores and is_free(settings.folder)


async def accept_loss(given: StatusOptions) -> None:
    if given.check or given.all_systems:
        raise BadInput("--accept-loss cannot be combined with --check or --all", hint="name the system with --system")
    async with given.open("status") as parts:
        stored = StoredLosses(parts.stores, parts.keyring, parts.clock)
        losses = await stored.read((await read_extent(parts.stores, parts.keyring, parts.clock)).earlier)
        loss = next(
            (each for each in losses if each.id == given.accept_loss and (each.undecided or each.accepted)), None
        )
        if loss is None:
            undecided = ", ".join(str(each.id) for each in losses if each.undecided)
            hint = f"undecided: {undecided}; `threefold status` describes them" if undecided else "no loss is undecided"
            raise BadInput(f"loss {given.accept_loss} not found", hint=hint)
        accepted = await stored.accept(loss, f"{_user()} on {socket.gethostname()}")
    given.output.report(
        {"loss": loss_json(replace(loss, accepted=accepted))},
        escape(sentence(describe(loss))),
        f"Accepted by {escape(accepted.by)} at {accepted.at}.",
        "`threefold prune` may now delete what recovers this loss, as \\[retention] allows.",
    )


def _user() -> str:
    try:
        return getpass.getuser()
    except (KeyError, OSError):  # a container's user may have no name
        return f"user {os.getuid()}"
