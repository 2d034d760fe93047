"""Makes a recovered production server start at boot, or says how, and checks its folder and port beforehand."""

from __future__ import annotations

import os
import shlex
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from rich.markup import escape

from threefold.assembly.bootstrap.switch_host import why_no_primary_here
from threefold.assembly.local.own_folders import own_parent
from threefold.cli.recover.options import RecoverOptions
from threefold.engine.recover.folder.lasting_place import temporary_parent
from threefold.engine.recover.machine.clusters import refuse_folder_of_empty_cluster
from threefold.engine.recover.run import RecoveryResult
from threefold.kernel.clock import Clock
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.progress import Progress
from threefold.postgres.server.postmaster import postmaster_of
from threefold.service.database_owner import run_by
from threefold.service.database_service import hand_over, port_of, starter_of
from threefold.service.database_starters import Starter, find_starters, rivals
from threefold.service.sudo import command_as_root
from threefold.service.systemctl import systemd_runs

_NOTHING: Final = "Nothing starts this PostgreSQL after a reboot"
_BY_THREEFOLD: Final = {
    "up": "`threefold up` starts this PostgreSQL, and with --service also after a reboot.",
    "standby": "After a reboot, this site's standby agent starts PostgreSQL if the site is the active one.",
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

    def statements(self) -> list[str]:
        return [] if self.command else [escape(self.text)]

    def steps(self) -> list[str]:
        """In each step, a command follows a colon and two spaces."""
        own = [f"{self.text}:  {self.command}"] if self.command else []
        return [escape(each) for each in (*map(_rival_step, self.rivals), *own)]


def check_place(given: RecoverOptions, folder: Path) -> None:
    """Name what endangers a server in ``folder``, before anything is fetched. Raises Refused."""
    if not given.reuse:
        refuse_folder_of_empty_cluster(folder)
    if not given.production or given.datadir or run_by(given.settings, folder):
        return
    if parent := temporary_parent(folder):
        given.output.warn(f"{folder} is in {parent}, which the system can empty: production needs a lasting folder")
    elif parent := own_parent(given.settings, folder):
        given.output.warn(f"{folder} is in Threefold's own folder {parent}: removing that would delete the database")
    for each in rivals(find_starters(), folder, str(given.port)) if given.start else ():
        if not (each.cluster and each.cluster.runs):  # the check of the port names a running one
            given.output.warn(_rival_step(each))


def _rival_step(rival: Starter) -> str:
    return f"{rival} also starts on port {rival.port} at boot. To prevent that:  {rival.retire_command}"


async def start_at_boot(
    given: RecoverOptions, done: RecoveryResult, clock: Clock, progress: Progress, *, reused: bool
) -> Boot | None:
    """Hand a successor over to systemd where that is possible. None for an isolated copy.

    ``reused``: the folder had this database before, so a Debian cluster's settings in /etc are the server's own.
    """
    if done.connections.isolated:
        return None
    if boot := _by_another(given, done):
        return boot
    unit, reason = None, _obstacle(given, done)
    if done.server and not reason:
        progress.step("service", "handing PostgreSQL over to systemd")
        try:
            unit = await hand_over(done.server, given.settings, clock, progress.note, keep_config=reused)
        except ThreefoldError as error:
            if postmaster_of(done.into) is None:
                raise
            reason = "; ".join(filter(None, (error.message, error.hint)))
    starters = find_starters()
    others = tuple(rivals(starters, done.into, port_of(done.into)))
    if unit:
        return Boot("systemd", f"systemd runs it as {unit}, also after a reboot.", unit, rivals=others)
    text, command = _how(given, done, reason, starter_of(starters, done.into, done.major), reused=reused)
    return Boot(None, text, reason=reason, command=command, rivals=others)


def _by_another(given: RecoverOptions, done: RecoveryResult) -> Boot | None:
    if done.manager:
        return Boot("manager", f"{_NOTHING} until {done.manager} runs the database again.")
    if command := run_by(given.settings, done.into):
        return Boot(command, _BY_THREEFOLD[command])
    if not why_no_primary_here():
        return None
    ends = "This PostgreSQL ends with this container. " if done.server else ""
    text = (
        f"{ends}Start the database's container (PostgreSQL {done.major}) on this folder. So that it starts after a "
        "reboot, its service in compose.yaml needs the line `restart: unless-stopped`."
    )
    return Boot("container", text)


def _obstacle(given: RecoverOptions, done: RecoveryResult) -> str | None:
    """The first reason why this command installs no service."""
    reasons = {
        "systemd does not run here": not systemd_runs(),
        "--no-service was given": given.no_service,
        "--production was not given": not given.production,
        "--start was not given": done.server is None,
        "its folder is a temporary one": temporary_parent(done.into),
        "only root can install a service": os.geteuid() != 0,
    }
    return next((reason for reason, applies in reasons.items() if applies), None)


def _how(
    given: RecoverOptions, done: RecoveryResult, reason: str | None, existing: Starter | None, *, reused: bool
) -> tuple[str, str]:
    """Say how the server starts at boot: a sentence, and its command."""
    if not systemd_runs():
        text = f"{_NOTHING}: {reason}. Let the machine run this at boot, as the user {done.owner}"
        return text, _start_command(done, existing if reused else None)
    options = ["--config", str(given.config.absolute()), *["--keep-config"] * bool(reused and existing)]
    command = command_as_root(["service", "install-database", str(done.into), *options])
    effect = f"To let systemd {'restart and ' * bool(done.server)}run it, now and after a reboot"
    if existing and existing.at_boot:
        return f"{existing.unit} has this folder, but does not run this server ({reason}). {effect}", command
    return f"{_NOTHING} ({reason}). {effect}", command


def _start_command(done: RecoveryResult, existing: Starter | None) -> str:
    if existing and existing.cluster:
        return shlex.join(["pg_ctlcluster", existing.cluster.version, existing.cluster.config.name, "start"])
    program = str(done.server.binaries.bin_dir / "pg_ctl") if done.server else "pg_ctl"
    return shlex.join([program, "start", "-D", str(done.into), "-l", str(done.into / "server.log")])
