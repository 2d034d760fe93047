"""Asks on the terminal for the application's login, and shows what is known without it."""

from __future__ import annotations

import sys
from getpass import getpass
from typing import Final

from threefold.cli.records.view import known_change, wrapped
from threefold.cli.shared.output import Output
from threefold.features.undo.session import LoginRejected, NeedsLogin, PasswordRequired, RoleLogin
from threefold.kernel.errors import BadInput
from threefold.kernel.output.words import sentence

_MAX_PROMPTS: Final = 4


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
        if self._role_is_given and self.login and isinstance(error, LoginRejected) and not error.remedy:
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
