"""Runs a question of `threefold records`: reads its moments, and asks on the terminal for the application's login."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from collections.abc import Awaitable, Callable
from contextlib import suppress
from datetime import datetime, tzinfo
from functools import cache
from getpass import getpass
from pathlib import Path
from typing import Final, TypeVar
from zoneinfo import ZoneInfo

from threefold.cli.records.options import RecordsOptions
from threefold.cli.records.records_view import known_change, wrapped
from threefold.cli.shared.common import ask_opener, execute, naming_stopped_stores
from threefold.cli.shared.output import Output
from threefold.features.undo.names import parse_local_moment
from threefold.features.undo.records_results import AuditEntry
from threefold.features.undo.records_service import RecordsService
from threefold.features.undo.undo_session import NeedsLogin, PasswordRequired, RoleLogin, RoleLoginRejected
from threefold.features.undo.undo_wiring import open_records
from threefold.kernel.clock import SystemClock
from threefold.kernel.crypto.wrapped_keys import Opener
from threefold.kernel.errors import BadInput, Interrupted, ThreefoldError
from threefold.kernel.output.progress import Progress
from threefold.kernel.output.words import sentence
from threefold.protect.components import open_parts

_MAX_PROMPTS: Final = 4

T = TypeVar("T")


class LoginDialogue:
    """The login of one command. ``login``: None while the role of the settings is used."""

    def __init__(self, role: str | None, output: Output) -> None:
        self.login = None if role is None else RoleLogin(role)
        self._role_is_given = role is not None
        self._output = output
        self._prompts = 0
        self._has_shown_change = False

    def answer(self, error: NeedsLogin) -> None:
        """Ask for the next login. Raises the error without a terminal, and after the last attempt."""
        interactive = not self._output.as_json and sys.stdin is not None and sys.stdin.isatty() and sys.stderr.isatty()
        if error.change and not self._has_shown_change:
            self._has_shown_change = True
            for line in known_change(error.change):
                self._output.note(line)
        if not interactive or self._prompts == _MAX_PROMPTS:
            raise error
        self._prompts += 1
        if not isinstance(error, PasswordRequired):
            _say(sentence(error.message))
        try:
            role = self._role(error)
            if not role:
                raise error
            self.login = RoleLogin(role, getpass(f"Password of {role} (it is not stored): ", sys.stderr))
        except EOFError:
            _say("")
            raise error from None
        except UnicodeError:
            raise BadInput("invalid login: it is not text in this terminal's encoding", hint="check LANG") from None

    def _role(self, error: NeedsLogin) -> str:
        """The role of --role is kept while only its password is missing or wrong."""
        if self._role_is_given and self.login and isinstance(error, RoleLoginRejected) and not error.remedy:
            return self.login.role
        if error.remedy:
            _say(f"Log in with another role, or {error.remedy}")
        elif self._prompts == 1:
            _say("Log in with the application's role, for this command only.")
        sys.stderr.write(f"Role [{error.role}]: " if error.role else "Role: ")
        sys.stderr.flush()
        return input().strip() or error.role


def _say(text: str) -> None:
    sys.stderr.write(f"{wrapped(text)}\n")


def ask(given: RecordsOptions, question: Callable[[RecordsService, Progress], Awaitable[T]]) -> T:
    """Run a question, and repeat it with another login if it needs one. ``given.role`` is then that login's role.

    The prompts run outside of the event loop, so that Ctrl-C and signals end them immediately.
    """
    dialogue, ask_once = LoginDialogue(given.role, given.output), cache(ask_opener)
    while isinstance(answer := _attempt(given, dialogue.login, ask_once, question), NeedsLogin):
        try:
            dialogue.answer(answer)
        except KeyboardInterrupt:
            raise _interrupted(None) from None
    given.role = dialogue.login.role if dialogue.login else None
    return answer


def _attempt(
    given: RecordsOptions,
    login: RoleLogin | None,
    ask_key: Callable[[], Opener | None],
    question: Callable[[RecordsService, Progress], Awaitable[T]],
) -> T | NeedsLogin:
    records: RecordsService | None = None

    async def run(progress: Progress) -> T | NeedsLogin:
        nonlocal records
        for number in (signal.SIGTERM, signal.SIGHUP):  # like Ctrl-C, so that the past copy is removed
            if signal.getsignal(number) is not signal.SIG_IGN and (task := asyncio.current_task()):
                asyncio.get_running_loop().add_signal_handler(number, task.cancel)
        async with (
            open_parts(given.settings, opener=given.opener, ask=ask_key, verb="records") as parts,
            open_records(parts, given.database, login) as records,
        ):
            try:
                return await question(records, progress)
            except NeedsLogin as error:
                return error

    try:
        with naming_stopped_stores(given.settings), given.output.progress() as progress:
            return execute(run(progress), given.output)
    except (asyncio.CancelledError, KeyboardInterrupt):
        raise _interrupted(records.last_commit if records else None) from None


def _interrupted(commit: AuditEntry | None) -> ThreefoldError:
    if commit is None:
        return Interrupted("interrupted: nothing was changed", hint="run the command again")
    hint = "run the command without --apply: the preview shows what is still to write"
    if commit.confirmed:
        return Interrupted(f"interrupted after the commit: transaction {commit.transaction} is written", hint=hint)
    return Interrupted(
        f"interrupted during the commit: the outcome of transaction {commit.transaction} is unknown", hint=hint
    )


def local_moment(text: str) -> datetime:
    """Parse a moment. A time without a zone is one of this machine. Raises BadInput."""
    now = SystemClock().now()
    return parse_local_moment(text, now, _local_zone() or now.astimezone().tzinfo)


def _local_zone() -> tzinfo | None:
    """The local zone with its daylight saving rules: the offset of last week may differ from today's."""
    with suppress(OSError, ValueError, KeyError):
        if "TZ" in os.environ:
            return ZoneInfo(os.environ["TZ"].removeprefix(":"))
        with Path("/etc/localtime").open("rb") as file:
            return ZoneInfo.from_file(file)
    return None
