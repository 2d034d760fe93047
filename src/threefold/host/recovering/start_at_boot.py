"""Makes a recovered production server start at boot, or says how, and checks its folder and port beforehand."""

from __future__ import annotations

import math
import os
import shlex
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from threefold.host.init.own_folders import own_parent
from threefold.host.recovering.recovery_order import RecoveryOrder
from threefold.host.systemd.database_service import controls, hand_over, port_of, run_by, starter_of
from threefold.host.systemd.database_starters import Starter, find_starters, rivals
from threefold.host.systemd.sudo import command_as_root
from threefold.host.systemd.unit_folder import SYSTEM_UNITS
from threefold.kernel.clock import Clock
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.installation import in_image, systemd_runs
from threefold.kernel.output.progress import Progress
from threefold.kernel.output.user_shell import as_owner
from threefold.postgres.binaries import find_binaries, major_of
from threefold.postgres.server.pid_file import postmaster_of
from threefold.postgres.server.process import Server
from threefold.protect.components import Components
from threefold.protect.primary.cluster_manager import Tool
from threefold.recover.folder.lasting_place import temporary_parent
from threefold.recover.folder.marker import read_marker
from threefold.recover.machine.clusters import refuse_folder_of_empty_cluster
from threefold.recover.postgresql_conf import tool_of
from threefold.recover.request import RecoveryResult

_NOTHING: Final = "Nothing starts this PostgreSQL after a reboot"
_BY_THREEFOLD: Final = {
    "up": "`threefold up` starts this PostgreSQL, and with --service also after a reboot.",
    "standby": "This is the folder of `threefold standby`. After a reboot, its service (`threefold service install`) "
    "starts PostgreSQL if this site is the active one.",
}


@dataclass(frozen=True, slots=True)
class Boot:
    """What starts the server after a reboot.

    ``by``: systemd, up, standby, manager or container; None if nothing does. ``reason``: why no service was installed.
    ``command``: what a person has to run. ``rivals``: other servers that want the same port at boot.
    """

    by: str | None
    text: str
    unit: str | None = None
    reason: str | None = None
    command: str | None = None
    rivals: tuple[Starter, ...] = ()

    def facts(self) -> dict[str, Any]:
        others = [
            {"unit": each.unit, "data_dir": each.data_dir, "command": each.retire_command} for each in self.rivals
        ]
        own = {"by": self.by, "unit": self.unit, "reason": self.reason, "command": self.command, "text": self.text}
        return {**own, "same_port": others}

    def steps(self) -> list[str]:
        """Return the user's steps to make the recovered server the one that starts at boot.

        In each step, a command follows a colon and two spaces.
        """
        steps = [_rival_step(each) for each in self.rivals]
        if self.command:
            steps.append(f"{self.text}:  {self.command}")
        return steps


def check_place(order: RecoveryOrder, warn: Callable[[str], None]) -> None:
    """Name what endangers a server in the folder, before anything is fetched. Raises Refused."""
    folder = order.folder
    if not order.database.reuse:
        refuse_folder_of_empty_cluster(folder)
    if not order.database.production or order.for_patroni or run_by(order.settings, folder):
        return
    if parent := temporary_parent(folder):
        warn(f"{folder} is in {parent}, which the system can empty: production needs a lasting folder")
    elif parent := own_parent(order.settings, folder):
        warn(f"{folder} is in Threefold's own folder {parent}: removing that would delete the database")
    if not order.start:
        return
    for each in rivals(find_starters(), folder, str(order.port)):
        if not (each.cluster and each.cluster.runs):  # the check of the port names a running one
            warn(_rival_step(each))


def _rival_step(rival: Starter) -> str:
    """Return the step that keeps another server from taking the port at boot."""
    return f"{rival} also starts on port {rival.port} at boot. To prevent that:  {rival.retire_command}"


async def start_at_boot(
    order: RecoveryOrder, done: RecoveryResult, clock: Clock, progress: Progress, *, reused: bool
) -> Boot | None:
    """Hand a successor over to systemd where that is possible. None for an isolated copy.

    ``reused``: the folder had this database before, so a Debian cluster's settings in /etc are the server's own.
    """
    if done.connections.isolated:
        return None
    if boot := _by_another(order, done.into, done.manager):
        return boot
    reason = _obstacle(order, done.into)
    if done.server and not reason:
        progress.step("service", "handing PostgreSQL over to systemd")
        try:
            unit = await hand_over(done.server, order.settings, clock, progress.note, keep_config=reused)
        except ThreefoldError as error:
            if postmaster_of(done.into) is None:
                raise
            progress.note("; ".join(filter(None, (f"systemd did not take over: {error.message}", error.hint))))
            reason = error.message
        else:
            return _by_systemd(unit, done.into)
    return _by_hand(order, done.into, reason, reused=reused)


async def run_earlier_server(order: RecoveryOrder, parts: Components, note: Callable[[str], None]) -> None:
    """Let the server of an earlier run work, under systemd where that is possible. Raises ThreefoldError."""
    folder = order.folder.absolute()
    binaries = parts.binaries(major_of(folder))
    server = Server(binaries, folder, int(port_of(folder)), run_as=folder.owner(), clock=parts.clock, from_files=True)
    if not _obstacle(order, folder):
        await hand_over(server, order.settings, parts.clock, note, keep_config=order.database.reuse)
    elif postmaster_of(folder) is None:
        await server.start(timeout=math.inf)


def present_boot(order: RecoveryOrder, folder: Path) -> Boot | None:
    """Say what starts the server of an earlier run, and change nothing. None for an isolated copy."""
    if read_marker(folder).isolated:
        return None
    if boot := _by_another(order, folder, tool_of(folder, None)):
        return boot
    existing = starter_of(find_starters(), folder, major_of(folder) or 0)
    if existing and existing.at_boot and systemd_runs() and controls(existing.unit, folder):
        return _by_systemd(existing.unit, folder)
    return _by_hand(
        order, folder, _obstacle(order, folder) or "the earlier run installed none", reused=order.database.reuse
    )


def _by_systemd(unit: str, folder: Path) -> Boot:
    """Describe a server that systemd runs as this unit."""
    others = tuple(rivals(find_starters(), folder, port_of(folder)))
    return Boot("systemd", f"systemd runs it as {unit}, also after a reboot.", unit, rivals=others)


def _by_another(order: RecoveryOrder, folder: Path, manager: Tool | None) -> Boot | None:
    """Describe a server that is not systemd's to start, as one of a cluster manager or a container; or return None."""
    if manager:
        return Boot("manager", f"Until {manager} runs the database again, nothing starts it after a reboot.")
    if command := run_by(order.settings, folder):
        return Boot(command, _BY_THREEFOLD[command])
    if order.database.for_other_machine and not in_image():
        how = "use `threefold service install-database`, or give its container `restart: unless-stopped`"
        return Boot(
            None,
            f"So that it starts after a reboot of the other machine, {how}.",
            reason="--for-other-machine was given",
        )
    if not in_image():
        return None
    ends = "This PostgreSQL ends with this container. " if order.start else ""
    text = (
        f"{ends}Start the database's container (PostgreSQL {major_of(folder)}) on this folder. So that it starts after "
        "a reboot, its service in compose.yaml needs the line `restart: unless-stopped`."
    )
    return Boot("container", text)


def _obstacle(order: RecoveryOrder, folder: Path) -> str | None:
    """The first reason why this command installs no service."""
    reasons = {
        "systemd does not run here": not systemd_runs(),
        "--no-service was given": order.no_service,
        "--production was not given": not order.database.production,
        "--start was not given": not order.start,
        "its folder is a temporary one": temporary_parent(folder),
        "only root can install a service": os.geteuid() != 0,
        f"{SYSTEM_UNITS} is read-only for this process": not os.access(SYSTEM_UNITS, os.W_OK),
    }
    return next((reason for reason, applies in reasons.items() if applies), None)


def _by_hand(order: RecoveryOrder, folder: Path, reason: str | None, *, reused: bool) -> Boot:
    """Say how a person makes the server start at boot."""
    starters = find_starters()
    existing = starter_of(starters, folder, major_of(folder) or 0)
    others = tuple(rivals(starters, folder, port_of(folder)))
    if not systemd_runs():
        when = "Let this machine run the following" if postmaster_of(folder) else "Start it now, and"
        text = f"{_NOTHING}: {reason}. {when} at boot, as the owner of the folder"
        command = _start_command(order, folder, existing if reused else None)
        return Boot(None, text, reason=reason, command=command, rivals=others)
    options = ["--config", str(order.config.absolute())]
    if reused and existing:
        options.append("--keep-config")
    state = f"{existing.unit} has this folder, but does not run it now" if existing and existing.at_boot else _NOTHING
    effect = "restart it, and start it at each boot" if postmaster_of(folder) else "start it, now and at each boot"
    command = command_as_root(["service", "install-database", str(folder), *options])
    return Boot(None, f"{state} ({reason}). To let systemd {effect}", reason=reason, command=command, rivals=others)


def start_of_copy(order: RecoveryOrder, done: RecoveryResult) -> list[str]:
    """Say how an isolated copy is started on this machine, unless the recovery has started it."""
    is_unstarted_copy = done.connections.isolated and not done.promoted
    if not is_unstarted_copy or order.database.for_other_machine or in_image():
        return []
    return [f"To start it:  {as_owner(done.into)}{_start_command(order, done.into, None)}"]


def _start_command(order: RecoveryOrder, folder: Path, existing: Starter | None) -> str:
    """Spell the command that starts the folder's server: that of its Debian cluster, or else pg_ctl."""
    if existing and existing.cluster:
        return shlex.join(["pg_ctlcluster", existing.cluster.version, existing.cluster.config.name, "start"])
    program = "pg_ctl"
    configured = order.settings.recovery.binaries
    with suppress(ThreefoldError):  # without --start, the programs can be on another machine
        program = str(find_binaries(major_of(folder), configured and order.settings.path(configured)).program(program))
    return shlex.join([program, "start", "-D", str(folder), "-l", str(folder / "server.log")])
