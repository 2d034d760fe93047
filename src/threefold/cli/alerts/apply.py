"""Makes the running services use new receivers, or says what is left to do for that."""

from __future__ import annotations

import shlex
import subprocess
from pathlib import Path
from typing import Final

from rich.markup import escape

from threefold.cli.init.restart import restart_lines
from threefold.cli.shared.output import Output
from threefold.host.init.unattended import Unattended
from threefold.host.systemd.folder_services import running_services
from threefold.host.systemd.roles import Role
from threefold.host.systemd.sudo import as_root
from threefold.host.systemd.unit_folder import units_of
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import BadInput
from threefold.protect.guard.guard_wiring import guard_files
from threefold.settings.sections.sections import Settings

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
    if _may_interrupt(settings, roles):
        return left
    lines = ["The services were restarted, and use the change."] if _restart(folder, output) else left
    if "alerts" not in before.model_fields_set and Role.WATCH not in roles:
        lines += ["To also get alerts about mass changes:", install]
    return lines


def _may_interrupt(settings: Settings, roles: set[Role]) -> bool:
    """Decide whether a restart can stop the application or its commits, so that the user has to choose its time."""
    if roles & {Role.UP, Role.CRM, Role.STORES}:
        return True
    has_bridge = settings.failover.without_quorum != "spool"
    return not has_bridge or bool(guard_files(settings).going_on(SystemClock().now()))


def _restart(folder: Path, output: Output) -> bool:
    """Run `threefold service restart`, during which commits continue. Returns whether it has succeeded."""
    try:
        command = as_root(["service", "restart", str(folder), "--quiet"])
    except BadInput:
        return False
    output.note("restarting the services, one at a time")
    return subprocess.run(command, stdout=subprocess.DEVNULL, check=False).returncode == 0  # it prints its own error
