"""Follows a page: runs its commands in their order, in a terminal.

    guide = Guide("README.md", shell, {"/srv/crm": f"{shell.home}/crm"})
    await guide.to("threefold protect")         # all commands before that one; each has to end with 0
    protect = await guide.start("streaming")    # that one, which keeps running
    await guide.rest()

A command that is new on a page is run without a change here. `NOT_RUN` lists those that cannot run on this machine.
"""

from __future__ import annotations

import re
import shutil
from collections.abc import Mapping, Sequence
from dataclasses import replace

from tests.support.docs.pages import Command, commands, programs
from tests.support.docs.terminal import FOLDERS, TIMEOUT_S, Terminal, Typed
from tests.support.ports import free_port
from tests.support.processes import until

# Each is the beginning of a program's words, and why no test runs it.
NOT_RUN = {
    "aws": "needs an account at Amazon",
    "az": "needs an account at Microsoft",
    "chmod 600 keys/s2.json": "the file comes from gcloud",
    "docker compose": "tests/system/containers runs docker-compose.md and the services of compose.yaml, with Podman",
    "gcloud": "needs an account at Google",
    "npx wrangler": "needs an account at Cloudflare",
    "radosgw-admin": "needs a Ceph cluster",
    "weed": "tests/system/conformance starts SeaweedFS, with ports of its own",
}


def why_not_run(command: Command) -> str:
    """The entry of `NOT_RUN` for a command; empty if it is run."""
    for words in programs(command.text):
        for beginning in NOT_RUN:
            if words[: beginning.count(" ") + 1] == beginning.split():
                return beginning
    return ""


class Guide:
    def __init__(self, page: str, shell: Terminal, words: Mapping[str, str] | None = None) -> None:
        """``words``: what stands on the page, and what is typed instead. More can be added to it later."""
        self.words = {**_this_machine(shell), **(words or {})}
        self._page = page
        self._shell = shell
        self._left = [_without_sudo(command) for command in commands(page) if not why_not_run(command)]

    async def to(self, beginning: str) -> None:
        """Run all commands before the next one that begins so."""
        if not any(command.text.startswith(beginning) for command in self._left):
            raise AssertionError(f"{self._page} has no command `{beginning}` here any more: adapt the test to the page")
        while not self._left[0].text.startswith(beginning):
            await self.run()

    async def run(self, code: int = 0, within: float = TIMEOUT_S) -> str:
        """Run the next command, which has to end with ``code`` and say what the page shows. Returns its output."""
        command, text = self._next()
        typed = await self._shell.run(text, within)
        assert typed.code == code, f"{command}\n`{text}` ended with {typed.code}, not {code}:\n{typed.output[-3000:]}"
        check_output(command, typed.output)
        return typed.output

    async def repeat(self) -> None:
        """Run the next command until it says what the page shows."""
        command, text = self._next()
        outputs = [""]

        async def agrees() -> bool:
            outputs.append((await self._shell.run(text)).output)
            return not missing(command.output, outputs[-1])

        await until(agrees, f"the output that the page shows for {command}", output=lambda: outputs[-1])

    async def start(self, says: str, within: float = TIMEOUT_S) -> Typed:
        """Start the next command, which keeps running after it said that."""
        command, text = self._next()
        try:
            typed = await self._shell.start(text, says, within)
        except AssertionError as error:
            raise AssertionError(f"{command}\n{error}") from None
        check_output(command, typed.output)
        return typed

    async def rest(self) -> None:
        while self._left:
            await self.run()

    def skip(self, beginning: str) -> None:
        """Leave the next command out, which has to begin so: the caller says which other test runs it."""
        command, _ = self._next()
        assert command.text.startswith(beginning), command

    def skip_to(self, beginning: str) -> None:
        """Leave out all commands before the next one that begins so: the caller says which tests run them."""
        while not self._left[0].text.startswith(beginning):
            self._left.pop(0)

    def _next(self) -> tuple[Command, str]:
        command = self._left.pop(0)
        return command, with_words(command.text, self.words)


def with_words(text: str, words: Mapping[str, str]) -> str:
    """Replace each key of ``words`` in ``text``. Where keys overlap, the longest counts."""
    written = "|".join(re.escape(each) for each in sorted(words, key=len, reverse=True))
    return re.sub(written, lambda found: words[found[0]], text) if words else text


def _without_sudo(command: Command) -> Command:
    """The terminal's user owns all files. tests/system/containers/test_package.py types sudo."""
    return replace(command, text=re.sub(r"^sudo (?=threefold )", "", command.text))


def _this_machine(shell: Terminal) -> dict[str, str]:
    """Folders below the terminal's, free ports, and no `jq` if there is none."""
    folders = {f"/{name}/": f"{shell.home}/{name}/" for name in FOLDERS}
    ports = {port: str(free_port()) for port in ("5432", "5433", "5450", "5499")}
    default_port = {"--start": f"--start --port {free_port()}", "--start --port": "--start --port"}
    return folders | ports | default_port | ({} if shutil.which("jq") else {"| jq": "| true"})


def check_output(command: Command, output: str) -> None:
    line = missing(command.output, output)
    assert not line, f"{command}\nshows {line}\nbut it says:\n{output[-3000:]}"


def missing(shown: Sequence[str], output: str) -> str:
    """The first of the shown lines that ``output`` lacks, or has in another order. Empty if it has them all."""
    position = 0
    for line in shown:
        found = re.compile(form(line)).search(output, position)
        if found is None:
            return line
        position = found.end()
    return ""


def form(line: str) -> str:
    """A pattern for lines like this one, with other numbers, LSNs and wrapping. ``...`` stands for any text."""
    variable = {r"\.\.\.": ".*?", r"\b\d+/[\dA-F]{6,}": r"\d+/[\dA-F]+", r"\d+(?:[.,]\d+)*": r"[\d.,]+", " +": r"\s+"}
    pieces = re.split(f"({'|'.join(variable)})", line)
    return "".join(
        next((pattern for kind, pattern in variable.items() if re.fullmatch(kind, piece)), re.escape(piece))
        for piece in pieces
    )
