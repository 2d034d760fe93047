"""The errors of the edge, in addition to those of the kernel and the CRM. Each has its own HTTP status. Pure.

Their messages reveal nothing confidential: a wrong password, an unknown user and another user's device have the same.
"""

from __future__ import annotations

from threefold.kernel.errors import ThreefoldError, Unavailable


class Unauthenticated(ThreefoldError):
    """There is no session, or it has ended: sign in. 401."""


class BadProof(ThreefoldError):
    """The DPoP proof is missing, invalid, expired, for another request, or was used before: make a new one. 401."""


class BadCredentials(ThreefoldError):
    """The passkey or the password is wrong. 401."""


class UnknownDevice(ThreefoldError):
    """The proof is valid, but its key is not enrolled or was revoked. 403."""


class NoLongerValid(ThreefoldError, kind="Gone"):
    """The object existed but is no longer valid, such as a used, withdrawn or expired invitation. 410."""


class TooLarge(ThreefoldError):
    """The request exceeds the size limit. 413."""


class Misdirected(ThreefoldError):
    """The Host header is not the CRM's. 421."""


class TooMany(ThreefoldError):
    """A rate limit was exceeded. 429. ``wait``: the seconds after which to try again."""

    def __init__(self, message: str, wait: float, *, hint: str = "") -> None:
        super().__init__(message, hint=hint)
        self.wait = wait


class ReadOnlyError(Unavailable, kind="ReadOnly"):
    """The CRM is in read-only mode. 503. ``wait``: the seconds after which to try again."""

    def __init__(self, message: str, wait: float, *, hint: str = "") -> None:
        super().__init__(message, hint=hint)
        self.wait = wait
