"""`threefold alerts set`: writes receivers and the heartbeat into the settings, tests and applies them.

It makes the running services use the new receivers, or says what is left to do for that.
"""

from __future__ import annotations

import shlex
import subprocess
from contextlib import suppress
from typing import Final

from rich.markup import escape

from threefold.cli.alerts.options import SetOptions
from threefold.cli.init.prompts import dialogue_of_process
from threefold.cli.init.receiver_check import receiver_facts, receiver_lines, tried_heartbeat_lines, try_receivers
from threefold.cli.init.restart import restart_lines
from threefold.cli.shared.channel_options import channel_values
from threefold.cli.shared.common import execute
from threefold.cli.shared.output import Output
from threefold.health.alerts.alerts_wiring import heartbeat_url
from threefold.health.alerts.channel_kinds import CHANNEL_KINDS
from threefold.health.alerts.heartbeat import call_heartbeat
from threefold.host.init.settings_change import set_receivers
from threefold.host.init.unattended_choices import Unattended, from_options, with_receivers
from threefold.host.process_table import ProcessRole
from threefold.host.systemd.folder_services import running_services
from threefold.host.systemd.sudo import as_root
from threefold.host.systemd.unit_folder import units_of
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import BadInput, ThreefoldError, Unavailable
from threefold.protect.guard.guard_wiring import guard_files
from threefold.recover.sheet.recovery_file import file_changes
from threefold.settings.master_keys import keyring_from
from threefold.settings.sections.sections import Settings, load

_NOT_IN_USE: Final = "[bold yellow]The change is not in use yet.[/]"
_IF_ADDED: Final = "A receiver that was added since Threefold's last start is not in use yet."


def apply_receivers(before: Settings, settings: Settings, chosen: Unattended, output: Output) -> list[str]:
    """Restart the services if that interrupts no work, and return the lines for the result.

    A changed secret is read for each message, but the restart for an earlier change may still be missing.
    """
    folder = settings.folder
    state = _IF_ADDED if settings.alerts == before.alerts else _NOT_IN_USE
    left = [state, *restart_lines(settings)]
    if not running_services(folder):
        return left
    install = f"  threefold service install {escape(shlex.quote(str(folder)))}"
    if any(str(each).startswith("env:") for each in chosen.alerts_keys().values()):
        return [state, "First give the variable to the services:", install, *restart_lines(settings)]
    roles = {unit.role for unit in units_of(folder)}
    lines = left
    if not _may_interrupt(settings, roles):
        output.note("restarting the services, one at a time")
        if _change_services("restart", str(folder)):
            lines = ["The services were restarted, and use the change."]
    if roles.isdisjoint({ProcessRole.WATCH, ProcessRole.UP}):  # `up` starts the watcher itself
        if _change_services("install", str(folder), "--role", ProcessRole.WATCH):
            return [*lines, "Mass changes are watched from now on."]
        return [*lines, "To also get alerts about mass changes:", install]
    return lines


def _may_interrupt(settings: Settings, roles: set[ProcessRole]) -> bool:
    """Decide whether a restart can stop the application or its commits, so that the user has to choose its time."""
    if roles & {ProcessRole.UP, ProcessRole.CRM, ProcessRole.STORES}:
        return True
    has_bridge = settings.failover.without_quorum != "spool"
    return not has_bridge or bool(guard_files(settings).going_on(SystemClock().now()))


def _change_services(*arguments: str) -> bool:
    """Run `threefold service ARGUMENTS` as root, and return whether it has succeeded."""
    try:
        command = as_root(["service", *arguments, "--quiet"])
    except BadInput:
        return False
    return subprocess.run(command, stdout=subprocess.DEVNULL, check=False).returncode == 0  # it prints its own error


def set_alerts(given: SetOptions) -> None:
    before = load(given.config)
    chosen = _chosen(given)
    if not chosen.alerts_keys():
        given.output.result({"changed": [], "receivers": []}, "Nothing was changed.")
        return
    set_receivers(given.config, chosen)
    reasons = try_receivers(given.config, chosen, given.output) if chosen.has_receiver else {}
    settings = load(given.config)
    lines = list(receiver_lines(reasons))
    if chosen.alerts.get("heartbeat"):
        reasons["heartbeat"] = execute(_try_heartbeat(settings), given.output)
        lines += tried_heartbeat_lines(settings, reasons["heartbeat"])
    lines += apply_receivers(before, settings, chosen, given.output)
    if chosen.has_receiver and not settings.alerts.faults:
        given.output.warn("faults is false in the settings: only mass changes are reported")
    with suppress(ThreefoldError):  # this user may lack the key file; `status` then says it
        if file_changes(settings, keyring_from(settings)):
            lines.append("Your recovery file is outdated. To write a new one:  threefold keys sheet")
    given.output.report({"changed": list(chosen.alerts_keys())} | receiver_facts(reasons), *lines)
    if any(reasons.values()):
        raise Unavailable(
            "the settings are saved, but a receiver did not accept the test",
            hint="if its address is wrong, repeat: threefold alerts set",
        )


async def _try_heartbeat(settings: Settings) -> str:
    """Call the heartbeat once, because only a call reveals a mistyped path. Returns why that failed, or ""."""
    try:
        await call_heartbeat(heartbeat_url(settings) or "")
    except ThreefoldError as error:
        return error.message
    return ""


def _chosen(given: SetOptions) -> Unattended:
    """Return the options, or else the answers from the terminal. Raises BadInput."""
    chosen = Unattended(alerts=channel_values(given, of_init=False), of_init=False)
    if chosen.alerts_keys():
        return from_options(chosen)
    dialogue = dialogue_of_process()
    if not dialogue.interactive:
        *flags, last = (kind.key.flag(of_init=False) for kind in CHANNEL_KINDS)
        raise BadInput(
            "a receiver or a heartbeat is required",
            hint=f"add {', '.join(flags)} or {last}, or run the command on a terminal, which asks",
        )
    return with_receivers(chosen, dialogue, "unchanged")
