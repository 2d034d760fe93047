"""The error classes. Each class stands for a different reaction of the caller. Pure.

A message is a lower-case sentence without a full stop. The hint says what to do. Neither may contain a secret.
`status` and `up` quote messages as they are, so a server's messages use words that a newcomer knows.
Exit codes (docs/reference/cli.md): 0 done, 1 failed, 2 usage, 3 refused for safety, 4 fenced.
"""

from __future__ import annotations

from typing import Any, ClassVar

from threefold.kernel.output.finding import Finding, Origin, Severity
from threefold.kernel.output.remedy import Command, FreeText, Remedy


class ThreefoldError(Exception):
    """The base class of all errors that are shown to the user.

    ``message`` says what happened, and ``hint`` what to do. A finding that is made from the error takes the hint as its
    remedy, so give the commands in it as data where you can (output/remedy.py). ``origin`` is the part that has failed,
    if the error shows that. ``option`` is the option that the hint proposes, for a caller whose command lacks it.

    ``kind`` is the error's name in JSON output, which never changes. A class that was renamed states its first name:
    ``class NotFound(ThreefoldError, kind="NotThere")``.
    """

    exit_code: ClassVar[int] = 1
    kind: ClassVar[str] = "ThreefoldError"

    def __init_subclass__(cls, kind: str = "") -> None:
        super().__init_subclass__()
        cls.kind = kind or cls.__name__

    def __init__(self, message: str, *, hint: str = "", origin: Origin | None = None, option: str = "") -> None:
        super().__init__(message)
        self.message = message
        self.hint: str = hint if isinstance(hint, Command | Remedy) else FreeText(hint)
        self.origin = origin
        self.option = option

    def as_finding(self, finding_id: str, severity: Severity, *, subject: str = "") -> Finding:
        """Report the error as a finding, which keeps its remedy and its origin."""
        return Finding(finding_id, severity, self.message, self.hint, subject=subject, origin=self.origin)

    def for_log(self) -> dict[str, Any]:
        """Return the fields with which a log line reports the error."""
        further = {"hint": str(self.hint), "origin": self.origin and self.origin.value}
        return {"reason": self.message} | {name: value for name, value in further.items() if value}

    def facts(self) -> dict[str, Any]:
        """Return the further fields that this kind of error has in JSON output."""
        return {}


class BadInput(ThreefoldError):
    """Invalid input: the caller has to correct it."""

    exit_code: ClassVar[int] = 2


class InvalidOption(BadInput, kind="BadInput"):
    """An option has an invalid value. A dialogue that has asked for the value shows only the ``reason``."""

    def __init__(self, option: str, reason: str, *, hint: str = "") -> None:
        super().__init__(f"invalid {option}: {reason}", hint=hint)
        self.reason = reason


class NoSettings(BadInput, kind="BadInput"):
    """There is no threefold.toml where the command has looked."""


class Refused(ThreefoldError):
    """Refused for safety: continuing could lose or mix up data, so an administrator has to decide."""

    exit_code: ClassVar[int] = 3


class Fenced(ThreefoldError):
    """A higher epoch owns the log. This writer stops and acknowledges nothing more."""

    exit_code: ClassVar[int] = 4


class Interrupted(ThreefoldError):
    """Ctrl-C or a signal has ended the command."""

    exit_code: ClassVar[int] = 130


class Unavailable(ThreefoldError):
    """Too few stores, or no primary, answered, so the result is unknown. A later retry may succeed."""


class TooFewStores(Unavailable, kind="Unavailable"):
    """The result is unknown, because too few stores answer."""

    def __init__(self, message: str = "too few stores answer", *, hint: str = "") -> None:
        super().__init__(message, hint=hint or Command("store status"), origin=Origin.STORES)


class Damaged(ThreefoldError):
    """The data differs from what was written, or cannot be decrypted with the key."""


class KnownLoss(ThreefoldError):
    """A recovery is finished and can be used, but it lacks saved data. Repeating it brings nothing more."""


class UnknownMasterKey(Damaged, kind="OtherKey"):
    """The data is encrypted with a master key that is not in the keyring.

    A single copy may name a wrong key because it is damaged. Two copies on different stores are taken as proof.
    """

    def __init__(self, key_id: str) -> None:
        super().__init__(f"the object is encrypted with another master key, {key_id}")
        self.key_id = key_id


class NotFound(ThreefoldError, kind="NotThere"):
    """A required object is absent, which the stores have confirmed."""
