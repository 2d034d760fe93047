"""The last step of `threefold recover FILE`: `threefold up` protects the database, and the application is started."""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
from collections.abc import Mapping, Sequence
from concurrent.futures import wait
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, NoReturn

from rich.markup import escape

from threefold.cli.shared.output import Output
from threefold.host.init.from_stores.successor import is_new
from threefold.host.postgres_setup.existing_primary import configured_primary
from threefold.host.systemd.systemctl import systemctl
from threefold.kernel.errors import Refused, ThreefoldError
from threefold.kernel.output.words import together
from threefold.kernel.process.child_process import python_command, start_child
from threefold.kernel.process.daemon_thread import in_own_thread
from threefold.settings.home import Home
from threefold.settings.silent_stores import still_silent

_POLL_S: Final = 0.5


@dataclass(frozen=True, slots=True)
class LetIn:
    """The JSON result of `threefold up`, and the user's next step, with markup."""

    protection: Mapping[str, Any] | None
    next_step: str


@dataclass(frozen=True, slots=True)
class UpCall:
    """The command `threefold up` for a folder, with these ``options``."""

    folder: Path
    options: Sequence[str]
    output: Output

    def become(self) -> NoReturn:
        """Replace this process by the command, which runs until it is stopped."""
        sys.stdout.flush()
        command = self._command()
        os.execv(command[0], list(command))  # noqa: S606 - this interpreter

    def let_people_in(self, services: Sequence[str], obstacle: str = "") -> LetIn:
        """Run the command until systemd has taken over, and start the application unless there is an ``obstacle``.

        Its ``services`` start as soon as commits wait for the stores: the command then only measures and reports, or
        takes a snapshot during which people can work. Raises ThreefoldError.
        """
        up = in_own_thread(self._run)
        while not (wait([up], _POLL_S).done or self._commits_wait()):
            pass
        if up.done():
            up.result()
        next_step = f"Do not start the application yet: {escape(obstacle)}." if obstacle else _start(services)
        return LetIn(up.result() or None, next_step)

    def _commits_wait(self) -> bool:
        with suppress(ThreefoldError):
            home = Home.at(self.folder)
            # While the folder is new, its role has another password.
            return not is_new(home.settings) and bool(asyncio.run(configured_primary(home).commits()).awaited)
        return False

    def _command(self) -> Sequence[str]:
        still_silent(self.folder)
        return python_command("threefold", "up", str(self.folder), *self.options, *self.output.options, flags=["-P"])

    def _run(self) -> Mapping[str, Any]:
        """Run the command, and return its JSON result. Raises ThreefoldError."""
        result: dict[str, Any] = {}
        with start_child(self._command(), stdout=subprocess.PIPE if self.output.as_json else None) as up:
            for line in up.stdout or ():
                record = json.loads(line)
                kind = record.pop("type", "note")
                if kind in {"result", "error"}:  # only the caller's own ends the output
                    result |= record
                else:
                    self.output.line(kind, record)
        if up.returncode:
            kind = Refused if up.returncode == Refused.exit_code else ThreefoldError
            reason = f": {result['error']}" if "error" in result else ""
            hint = result.get("hint") or "follow the hint above; the same command then continues with the protection"
            raise kind(f"the database is recovered, but its protection is not complete{reason}", hint=hint)
        return result


def _start(services: Sequence[str]) -> str:
    """Start the application's services, and return the user's next step."""
    if not services:
        return "Start the application, and look at its newest records and files."
    try:
        systemctl("start", *services)
    except ThreefoldError as error:
        return f"Start the application. {escape(error.message)}"
    return f"Look at the newest records and files: {escape(together(services))} is started."
