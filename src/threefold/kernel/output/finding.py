"""The one type in which every check reports its result. Pure."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import KW_ONLY, dataclass
from enum import StrEnum
from typing import Final


class Severity(StrEnum):
    """How much a finding matters, from the least to the most."""

    OK = "ok"  # the check has passed
    NOTE = "note"  # worth knowing, and no fault
    WARNING = "warning"
    UNKNOWN = "unknown"  # it could not be measured whether commits are protected
    CRITICAL = "critical"

    @property
    def rank(self) -> int:
        """Return a number that is higher for a graver severity."""
        return list(Severity).index(self)


class Origin(StrEnum):
    """The parts whose failure causes further findings. An earlier one can be the cause of a later one's failure."""

    STORES = "stores"  # fewer than two work
    DATABASE = "database"
    LINE = "line"
    SERVICE = "service"  # the DRaaS server
    AGENT = "agent"
    SETTING = "setting"  # synchronous_standby_names lacks Threefold


ANY_ORIGIN: Final = tuple(Origin)


@dataclass(frozen=True, slots=True)
class Finding:
    """What a check has found.

    ``id`` stays the same across runs and releases, because alerts and the settings refer to it. It names the kind, and
    after a slash what is concerned: "store-room/S1". ``cause`` says what was observed, ``consequence`` what follows for
    the user, and ``remedy`` what solves it. ``subject`` is a label for a table, such as "store S1". ``since_s`` says
    for how long the finding has applied, if that is known.

    The texts are only for people. The code that sees a fault states in the other fields what the rules need to know,
    and gives the commands in ``remedy`` as data (remedy.py).

    An alert waits for [alerts] delay, or for ``min_delay_s`` if that is longer. With ``at_once``, it does not wait. A
    note with ``min_delay_s`` is a reminder: it raises an alert after that time.
    """

    id: str
    severity: Severity
    cause: str
    remedy: str = ""
    consequence: str = ""
    subject: str = ""
    _: KW_ONLY
    since_s: float | None = None
    min_delay_s: float = 0.0
    at_once: bool = False
    origin: Origin | None = None  # the part that has failed, if this finding shows one
    explained_by: tuple[Origin, ...] = ()  # the parts whose failure would cause this finding too
    blocks_commits: bool = False  # of all users, not only those of one role
    failed_stores: tuple[str, ...] = ()  # the stores that take no commits
    plain_cause: str = ""  # ``cause`` for a newcomer, if it has terms such as "DRaaS server", "leader" or "guard"

    @property
    def kind(self) -> str:
        """Return the first part of the id: "store-room" for "store-room/S1"."""
        return self.id.partition("/")[0]

    @property
    def text(self) -> str:
        """Return the cause and the consequence as one line."""
        return f"{self.cause}: {self.consequence}" if self.consequence else self.cause

    @property
    def plain_text(self) -> str:
        """Return `text` in a newcomer's words."""
        cause = self.plain_cause or self.cause
        return f"{cause}: {self.consequence}" if self.consequence else cause

    @property
    def is_reminder(self) -> bool:
        """Return whether this is a note that raises an alert once it has lasted."""
        return self.severity is Severity.NOTE and self.min_delay_s > 0

    @property
    def is_fault(self) -> bool:
        """Return whether a person should act on the finding."""
        return self.severity not in {Severity.OK, Severity.NOTE}


def gravest_first(findings: Iterable[Finding]) -> tuple[Finding, ...]:
    """Sort findings by their severity, and keep the order of those with the same one."""
    return tuple(sorted(findings, key=lambda each: -each.severity.rank))


class Phrase:
    """The words by which health/rules/causes.py recognises the cause of a finding, in regular expressions.

    Beacons and fault logs keep a finding's text, and other releases read them. So these words must not change.
    """

    # The stores
    TOO_FEW_STORES: Final = "too few stores answer"
    TAKE_WRITES: Final = "stores take writes"
    STORES_FULL: Final = "stores are full"
    STORE_FULL: Final = "is full"
    NO_STATUS: Final = "cannot read the DRaaS server's status from the stores"
    CANNOT_READ: Final = "cannot read"

    # The primary
    CANNOT_QUERY: Final = "cannot query the primary"
    CANNOT_CONNECT: Final = "cannot connect to the primary"
    NO_CONNECTION: Final = "no connection to the primary"
    NOT_LISTED: Final = "do not wait for the stores: synchronous_standby_names is"
    GOES_ON: Final = "work goes on unprotected"
    FILLS_DISK: Final = "will fill the primary's disk"

    # The DRaaS server and the files agent
    NO_SERVER: Final = "no DRaaS server"
    STOPPED: Final = "the DRaaS server was stopped"
    STARTING: Final = "the DRaaS server is starting"
    SILENT: Final = "the DRaaS server does not report"
    NOT_REPORTED: Final = "the DRaaS server has not reported"
    NOT_STREAMING: Final = "the DRaaS server is not streaming"
    NOT_CONFIRMED: Final = "the DRaaS server has not confirmed"
    NEW_EPOCH: Final = "new epoch"
    FILES_NOT_AWAITED: Final = "commits do not wait for them"
    SERVER: Final = "the DRaaS server"
    AGENT: Final = "the files agent"
    NOT_CONNECTED: Final = "is not connected"
    ENDED: Final = "has ended"
    FAILED: Final = "failed"
    PROCESS: Final = "process"
    STARTED_BEFORE: Final = "has started before a change of"

    # Any subject
    UNKNOWN: Final = "unknown whether"
    STATE_OF: Final = "the state of"
    OVERDUE: Final = "is overdue"
