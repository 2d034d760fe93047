"""The one type in which every check reports its result, with its spelling for programs. Pure.

A finding is data. Its texts are only for people: no rule searches or rewrites them, because they contain names from the
user's system. The code that sees a fault states in the other fields what the rules need to know.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import KW_ONLY, dataclass, replace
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


# Common values of `Finding.explained_by`.
ANY_ORIGIN: Final = tuple(Origin)  # of a finding that says only that commits are affected, and not why
STORES_OR_DATABASE: Final = (Origin.STORES, Origin.DATABASE)
WHAT_STOPS_THE_SERVICE: Final = (*STORES_OR_DATABASE, Origin.SERVICE)
WHAT_STOPS_AN_AGENT: Final = (*WHAT_STOPS_THE_SERVICE, Origin.AGENT)


class Trait(StrEnum):
    """The further facts of a finding that some rule asks for. Beacons and fault logs keep these values."""

    # Commits
    GOES_ON = "goes-on"  # the guard confirms commits, so work goes on unprotected
    UNGUARDED = "unguarded"  # no guard will end their wait
    FOREIGN_WAIT = "foreign-wait"  # not Threefold holds them back, so it has no way out to offer
    NOT_ACCEPTED = "not-accepted"  # they go to an upgraded cluster, which a person has to accept
    SEVERAL_PRIMARIES = "several-primaries"  # more than one server accepts them

    # The DRaaS server, or a files agent
    STOPPED = "stopped"  # on purpose
    ENDED = "ended"  # its process is known to be gone
    SILENT = "silent"  # it does not report
    STALLED = "stalled"  # it is connected, and confirms nothing

    # Stores and disks
    BEHIND = "behind"  # the store lags, but counts for commits
    ON_OWN_DISK = "on-own-disk"  # Threefold's folder is on the same disk
    DISK_FULL = "disk-full"  # so full that it can have stopped PostgreSQL
    FILLS_DISK = "fills-disk"  # a forecast that the primary's disk will be full

    # Any subject
    NEVER_DONE = "never-done"  # the first snapshot, scrub or drill is still to come
    FIRST_COPY = "first-copy"  # the files were never stored
    LIMIT = "limit"  # a passed check names a limit of the protection, or what it has not examined
    NAMES_ACCEPT = "names-accept"  # the remedy says how to accept the finding
    UNWORDED = "unworded"  # the end of a fault, whose text does not say what has ended


@dataclass(frozen=True, slots=True)
class Finding:
    """What a check has found.

    ``id`` stays the same across runs and releases, because alerts and the settings refer to it. It names the kind, and
    after a slash what is concerned: "store-room/S1". ``cause`` says what was observed, ``consequence`` what follows for
    the user, and ``remedy`` what solves it, with its commands as data (remedy.py). Users' programs and earlier releases
    read these three texts. ``subject`` is a label for a table, such as "store S1". ``since_s`` says for how long the
    finding has applied, if that is known.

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

    # The facts, for the rules (health/rules/causes.py).
    origin: Origin | None = None  # the part that has failed, if this finding shows one
    explained_by: tuple[Origin, ...] = ()  # the parts whose failure would cause this finding too
    blocks_commits: bool = False  # of all users, not only those of one role
    failed_stores: tuple[str, ...] = ()  # those that are unavailable or full
    traits: tuple[Trait, ...] = ()
    host: str = ""  # of the process that is concerned
    names: tuple[str, ...] = ()  # what the cause lists, such as the settings that have changed
    count: int = 1  # of the files that are concerned, for a text that must not name them

    # The words for a newcomer. Each is needed only if it differs from the text above.
    plain_cause: str = ""  # without terms such as "leader", "epoch" or "guard"
    plain_consequence: str = ""
    plain_failure: str = ""  # only what has failed, if the cause also says what that does to commits
    outlook: str = ""  # a sentence on how long this can go on

    @property
    def kind(self) -> str:
        """Return the first part of the id: "store-room" for "store-room/S1"."""
        return self.id.partition("/")[0]

    @property
    def text(self) -> str:
        """Return the cause and the consequence as one line."""
        return f"{self.cause}: {self.consequence}" if self.consequence else self.cause

    @property
    def plain(self) -> Finding:
        """Return the finding with a newcomer's words as its cause and its consequence."""
        return replace(
            self, cause=self.plain_cause or self.cause, consequence=self.plain_consequence or self.consequence
        )

    @property
    def is_reminder(self) -> bool:
        """Return whether this is a note that raises an alert once it has lasted."""
        return self.severity is Severity.NOTE and self.min_delay_s > 0

    @property
    def is_fault(self) -> bool:
        """Return whether a person should act on the finding."""
        return self.severity not in {Severity.OK, Severity.NOTE}

    def extended(self, before: str = "", after: str = "") -> Finding:
        """Put words around the cause, in both wordings."""
        plain_cause = self.plain_cause and before + self.plain_cause + after
        return replace(self, cause=before + self.cause + after, plain_cause=plain_cause)

    def within(self, before: str = "", after: str = "") -> Finding:
        """Put words about the effect around the cause. What has failed stays known without them."""
        return replace(self.extended(before, after), plain_failure=self.plain_failure or self.plain.cause)


def gravest_first(findings: Iterable[Finding]) -> tuple[Finding, ...]:
    """Sort findings by their severity, and keep the order of those with the same one."""
    return tuple(sorted(findings, key=lambda each: -each.severity.rank))


def slug(name: str) -> str:
    """Spell a fixed name as a part of an id: "wal-level" for "wal_level"."""
    return re.sub(r"[\W_]+", "-", name.lower()).strip("-")


def json_fields(finding: Finding) -> dict[str, str]:
    """Return the fields that a finding has in every JSON output."""
    return {
        "id": finding.id,
        "severity": finding.severity.value,
        "cause": finding.cause,
        "consequence": finding.consequence,
        "remedy": finding.remedy,
    }
