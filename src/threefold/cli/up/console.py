"""Starts the console of `threefold up`, and shows its link. No fault of the console stops `up`."""

from __future__ import annotations

import shlex
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from threefold.cli.shared.output import Output
from threefold.features.console.access_links import LOCK, ConsoleRole, Links, last_url, note_url
from threefold.host.init.create import free_ports
from threefold.host.init.ports import port_problem
from threefold.host.process_table import ProcessRole
from threefold.host.up.restarts import RestartCallbacks
from threefold.host.up.stack import Stack
from threefold.kernel.clock import SystemClock
from threefold.kernel.disk.file_lock import is_locked
from threefold.kernel.errors import ThreefoldError
from threefold.settings.console_folder import console_folder_of

_START_TIMEOUT_S: Final = 60.0
_POLL_S: Final = 0.1


@dataclass(frozen=True, slots=True)
class ConsoleAccess:
    """How to open the console, as JSON fields and as plain text."""

    facts: dict[str, str | None]
    lines: list[str]


class UpConsole:
    """The console among the servers of ``stack``."""

    def __init__(self, stack: Stack, output: Output) -> None:
        self._stack = stack
        self._output = output
        self._section = stack.home.settings.console
        self._folder = console_folder_of(self._section, stack.home.settings.folder, stack.home.config)

    async def start(self) -> None:
        """Does not wait for the console. Does nothing if it was started."""
        if ProcessRole.CONSOLE in self._stack.children:
            return
        with suppress(OSError):
            if not is_locked(self._folder / LOCK):
                note_url(self._folder, "")  # another program may have that port now, and must not get the link
        await self._stack.start_console(RestartCallbacks(self._output.warn, self._output.note), self._other_address())

    def _other_address(self) -> str | None:
        """A free port if the configured one is in use, because the plan and the records API need the process."""
        host, _, port = self._section.listen.rpartition(":")
        is_configured = "listen" in self._section.model_fields_set  # otherwise the console chooses
        if not is_configured or self._section.public_url or not (problem := port_problem(host, int(port))):
            return None
        self._output.warn(f"the console uses another port: {port} {problem}. To keep one, set [console] listen")
        return f"{host}:{free_ports(1)[0]}"

    async def access(self) -> ConsoleAccess:
        """Wait until the console listens or has ended, and say how to open it."""
        facts = await self._facts()
        return ConsoleAccess(facts, self._lines(facts))

    async def _facts(self) -> dict[str, str | None]:
        """Return the JSON fields. ``url`` is None if the console does not listen, and the links are None in a log."""
        clock, child = SystemClock(), self._stack.children.get(ProcessRole.CONSOLE)  # None: a service runs it
        deadline = clock.monotonic() + _START_TIMEOUT_S
        while not last_url(self._folder) and child and child.running and clock.monotonic() < deadline:
            await clock.sleep(_POLL_S)
        url = last_url(self._folder) if is_locked(self._folder / LOCK) else ""
        facts = {"url": url or None} | {f"{role}_link": None for role in ConsoleRole}
        with suppress(ThreefoldError, OSError):
            if url and self._output.may_show_secrets:
                facts |= {f"{role}_link": f"{url}/{Links(self._folder).secret(role)}" for role in ConsoleRole}
        return facts

    def _lines(self, facts: dict[str, str | None]) -> list[str]:
        if link := facts["operator_link"]:
            return ["The console shows the protection, and recovers. Keep its link secret:", f"  {link}"]
        state = f"is at {facts['url']}. To get" if facts["url"] else "does not run yet. When it does, to get"
        command = f"threefold console --link --config {shlex.quote(str(self._stack.home.config))}"
        return [f"The console {state} its secret link:", f"  {command}"]
