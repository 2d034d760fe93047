"""Offers the services at the end of the start of `threefold up`, and runs their installation."""

from __future__ import annotations

import subprocess
from collections.abc import Sequence
from typing import Final

from threefold.cli.shared.output import Output
from threefold.cli.up.question import answer_to, may_ask
from threefold.health.status.setup_list import SetupItem
from threefold.host.systemd.sudo import as_root
from threefold.host.up.restarts import with_hint
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.installation import systemd_runs
from threefold.kernel.process.child_process import python_command, start_child
from threefold.settings.home import Home

_POLL_S: Final = 0.5
_QUESTION: Final = "Install the services now, so that Threefold survives a reboot? [Y/n] "


class Installer:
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
        return systemd_runs() and may_ask(self._output) and await answer_to(_QUESTION) in {"", "y", "yes"}
