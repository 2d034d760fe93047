"""The login of another role for one request, and the errors that ask for one. Pure.

Threefold's own role cannot read or write the application's tables, and never receives these privileges. A person
supplies the login of a role that has them. Its password stays in memory, and outside of every connection string that
is cached or kept.
"""

from __future__ import annotations

import os
import shlex
from dataclasses import dataclass, field
from typing import Final

from threefold.features.undo.results import LoggedChange
from threefold.kernel.errors import BadInput, Refused, ThreefoldError, Unavailable

_NO_PASSWORD_FILE: Final = f"{os.devnull}/none"  # libpq reads ~/.pgpass also for an empty password


@dataclass(frozen=True, slots=True)
class RoleLogin:
    """A role with its password. Without a password (None), libpq looks into PGPASSWORD and ~/.pgpass.

    Raises BadInput for a text that libpq cannot send.
    """

    role: str
    password: str | None = field(default=None, repr=False)

    def __post_init__(self) -> None:
        """Raise BadInput for an empty role, and for a role or password that is not UTF-8 or has a NUL."""
        if not self.role:
            raise BadInput("the role is required", hint="name the role with which the application logs in")
        for name, text in (("role", self.role), ("password", self.password or "")):
            if any(each == "\0" or "\ud800" <= each <= "\udfff" for each in text):
                raise BadInput(f"invalid {name}: it is not UTF-8 text, or has a NUL character", hint="type it again")

    def parameters(self) -> dict[str, str]:
        """Return the libpq keywords that log in as this role.

        With a typed password, libpq is kept from using one that this process could find by itself.
        """
        typed = {} if self.password is None else {"password": self.password, "passfile": _NO_PASSWORD_FILE}
        return {"user": self.role, **typed}


class NeedsLogin(ThreefoldError, kind="ThreefoldError"):
    """The request has changed nothing, and can succeed with another role or password.

    ``role`` is the role to propose, or empty if none is known. ``remedy`` says how to continue with the same role
    instead. ``change`` is what the log tells about the transaction of an undo, which needs no privileges. The
    subclasses only select the exit code and the kind.
    """

    def __init__(self, message: str, *, role: str = "", remedy: str = "", hint: str = "") -> None:
        """Ask for another login. Without ``hint``, the hint is built from ``role`` and ``remedy``."""
        super().__init__(message, hint=hint or _hint(role, remedy))
        self.role = role
        self.remedy = remedy
        self.change: LoggedChange | None = None


class LacksPrivileges(NeedsLogin, Refused, kind="Refused"):
    """The check before the work has found that the role lacks privileges."""


class AccessDenied(NeedsLogin, Unavailable, kind="Unavailable"):
    """The server has denied a query, or the connection to a database."""


class LoginRejected(NeedsLogin, BadInput, kind="BadInput"):
    """The server has rejected the role or its password."""


class PasswordRequired(LoginRejected, kind="BadInput"):
    """The server asks for a password, and there is none."""


def _hint(role: str, remedy: str) -> str:
    """Compose the hint that tells the user to repeat the command with ``--role``, or to apply ``remedy``."""
    option = f"`--role {_shell_word(role)}`" if role else "`--role` with the application's role"
    return (
        f"add {option} (the password comes from PGPASSWORD, ~/.pgpass or a prompt, and is not stored), "
        "or name a role in [records] dsn"
    ) + (f", or {remedy}" if remedy else "")


def _shell_word(text: str) -> str:
    """Quote a role's name for a shell command in a hint, if it needs that."""
    return text if text.isidentifier() else shlex.quote(text)
