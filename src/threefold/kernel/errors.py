"""The error classes. Each class stands for a different reaction of the caller. Pure.

A message is a lower-case sentence without a full stop. The hint says what to do. Neither may contain a secret.
Exit codes (docs/reference/cli.md): 0 done, 1 failed, 2 usage, 3 refused for safety, 4 fenced.
"""

from __future__ import annotations

from typing import Any, ClassVar


class ThreefoldError(Exception):
    """The base class of all errors that are shown to the user.

    ``message`` says what happened, and ``hint`` what to do. If the error can become a finding, give the commands in its
    hint as data (kernel/output/remedy.py), and pass the hint on as the finding's remedy.

    ``kind`` is the error's name in JSON output, which never changes.
    A class that was renamed states its first name: ``class NotFound(ThreefoldError, kind="NotThere")``.
    """

    exit_code: ClassVar[int] = 1
    kind: ClassVar[str] = "ThreefoldError"

    def __init_subclass__(cls, kind: str = "") -> None:
        super().__init_subclass__()
        cls.kind = kind or cls.__name__

    def __init__(self, message: str, *, hint: str = "") -> None:
        super().__init__(message)
        self.message = message
        self.hint = hint

    def facts(self) -> dict[str, Any]:
        """Return the further fields that this kind of error has in JSON output."""
        return {}


class BadInput(ThreefoldError):
    """Invalid input: the caller has to correct it."""

    exit_code: ClassVar[int] = 2


class Refused(ThreefoldError):
    """Refused for safety: continuing could lose or mix up data, so an administrator has to decide."""

    exit_code: ClassVar[int] = 3


class Fenced(ThreefoldError):
    """A higher epoch owns the log. This writer stops and acknowledges nothing more."""

    exit_code: ClassVar[int] = 4


class Unavailable(ThreefoldError):
    """Too few stores, or no primary, answered, so the result is unknown. A later retry may succeed."""


class Damaged(ThreefoldError):
    """The data differs from what was written, or cannot be decrypted with the key."""


class UnknownMasterKey(Damaged, kind="OtherKey"):
    """The data is encrypted with a master key that is not in the keyring.

    A single copy may name a wrong key because it is damaged. Two copies on different stores are taken as proof.
    """

    def __init__(self, key_id: str) -> None:
        super().__init__(f"the object is encrypted with another master key, {key_id}")
        self.key_id = key_id


class NotFound(ThreefoldError, kind="NotThere"):
    """A required object is absent, which the stores have confirmed."""
