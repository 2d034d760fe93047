"""Describes each kind of finding that a check of check_list.py can report to the running system.

`make reference` writes this table into docs/reference/checks.md. No command imports it: a finding brings its own cause
and remedy, which name the store, table or file that is concerned.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from threefold.health.checks import conditional_create, receivers
from threefold.kernel.output.finding import Severity
from threefold.upkeep.prune.store_clocks import SYNCHRONIZE

_NOTE: Final = (Severity.NOTE,)
_CRITICAL: Final = (Severity.CRITICAL,)


@dataclass(frozen=True, slots=True)
class FindingKind:
    """What the findings of one kind mean, in Markdown.

    ``subject`` stands for the rest of their ids, such as "STORE" for "store-room/S1". ``severities`` are those that
    the running system shows, and a test compares them with the checks. ``remedy`` is given if it is the same for all
    findings of the kind.
    """

    meaning: str
    subject: str = ""
    severities: tuple[Severity, ...] = (Severity.WARNING,)
    remedy: str = ""


FINDING_KINDS: Final[Mapping[str, FindingKind]] = {
    # The set-up
    "fsync": FindingKind("`fsync` is off, so a crash of the primary's machine damages its files."),
    "full-page-writes": FindingKind("`full_page_writes` is off, so a crash leaves pages that the WAL cannot repair."),
    "invalid-indexes": FindingKind("A unique index is invalid, and may accept duplicates.", "DATABASE"),
    "lock": FindingKind("An object under a retention lock can be deleted.", "STORE"),
    "keeping-reduced": FindingKind(
        "A store no longer [keeps deleted objects](../howto/survive-an-attack.md), or keeps them for a shorter time. "
        "`PERIOD` is the new one, such as `7d` or `none`.",
        "STORE/PERIOD",
    ),
    "calls": FindingKind("Calls cannot be switched."),
    "sheet-outdated": FindingKind("A change has outdated the printed recovery sheet.", severities=_NOTE),
    # The primary
    "role": FindingKind("Threefold's role cannot log in, or its password expires within 14 days."),
    "slots": FindingKind("A replication slot will fill the primary's disk, or PostgreSQL will give up Threefold's."),
    "certificate": FindingKind(
        "The certificate of a store's `endpoint`, its `ca_file`, or one that `dsn` uses, ends within 14 days.", "WHOSE"
    ),
    "sort-order": FindingKind("A replica sorts text in another order than the primary, so its queries can miss rows."),
    "unlogged-tables": FindingKind(
        "A recovery gives this table empty. More than three in a database share one finding.", "DATABASE/TABLE"
    ),
    # The files
    "left-out/database": FindingKind("No set has the files of this database of a known application.", "NAME"),
    "left-out/folder": FindingKind("No set has this folder of a known application.", "PATH"),
    "left-out/keys": FindingKind("No set has the keys of this database's application.", "DATABASE"),
    "left-out/elsewhere": FindingKind("The application keeps files in a bucket that no set has.", "DATABASE"),
    "left-out/set": FindingKind("The stores have a set of files that the settings lack.", "NAME"),
    # The stores
    "store-room": FindingKind(
        "An SFTP store or Threefold's storage server has no room or no inodes left, or soon will have none.", "STORE"
    ),
    "store-file": FindingKind(
        "An SFTP store has [a file or folder that cannot be used](../explanation/sftp.md#stray-files).", "STORE"
    ),
    "store-create-once": FindingKind(
        "The store overwrites an object that exists, so an old leader cannot be fenced.",
        "STORE",
        _CRITICAL,
        conditional_create.REMEDY,
    ),
    # The jobs
    "snapshot": FindingKind("The newest snapshot is older than `[alerts] max_snapshot_age`."),
    "scrub": FindingKind("The newest complete scrub is older than `[alerts] max_scrub_age`."),
    "drill": FindingKind("A drill is overdue."),
    "drill-failed": FindingKind("A drill has failed, and none has passed since."),
    "damaged-pages": FindingKind("A snapshot has found [damaged pages](postgresql.md#damaged-pages)."),
    "data-lost": FindingKind(
        "[All stores have lost](scrub.md#objects-that-all-stores-have-lost) a part of the newest state. It ends when "
        "that state is stored again. It is only a warning if a recovery can use an earlier snapshot instead.",
        "WHAT",
        (Severity.CRITICAL, Severity.WARNING),
    ),
    "moments-lost": FindingKind(
        "Earlier moments can no longer be recovered. It ends after those moments have expired.", "WHAT", _NOTE
    ),
    "scrub-failed": FindingKind(
        "A scrub has failed, or has found a lost object such as a document. `scrub-failed/STORE` names a store on "
        "which a bad copy remains. Both end with a complete scrub that leaves no fault."
    ),
    "verify-failed": FindingKind("The same for `threefold verify`."),
    # The leader's machine
    "clock": FindingKind(
        "The clock differs from the stores' by over 5 minutes. Or it has jumped that far within the last day, and no "
        "store on another machine confirms the new time. `clock/STORE` names a store whose own clock is wrong.",
        remedy=SYNCHRONIZE,
    ),
    "line-slow": FindingKind("The line to the stores is [too slow](status.md#the-line) for the average WAL."),
    "own-disk": FindingKind("The disk of Threefold's folder has less than a tenth, and less than 1 GiB, free."),
    "primary-disk": FindingKind(
        "A disk of the primary has less than a tenth, and less than twice `max_wal_size`, free."
    ),
    "rules-unread": FindingKind(
        "An edit has replaced a link in /etc of a recovered cluster, so PostgreSQL does not read that file.", "FILE"
    ),
    "store-key": FindingKind("A changed access key cannot be used.", "STORE"),
    "settings-outdated": FindingKind("A service needs a restart for changed settings or a new master key.", "ROLE"),
    "settings-unusable": FindingKind("With the present settings, Threefold would fail at its next start."),
    # The alerts
    "alerts": FindingKind(
        "The receiver has not accepted an alert or the heartbeat, or its secret cannot be read.", "RECEIVER"
    ),
    "alerts-unreachable": FindingKind(
        "The server of the webhook or the phone refuses a connection, or the mail server the login or an address.",
        "RECEIVER",
        remedy=receivers.REMEDY,
    ),
    # The emergency desk
    "desk-away": FindingKind("The emergency desk does not answer its site, or it serves another one."),
    "desk-feed": FindingKind(
        "The last feed of the desk has failed, or three feeds are missing. It is a note until the first feed.",
        severities=(Severity.WARNING, Severity.NOTE),
    ),
    "site-silent": FindingKind("At the desk: the site sends no heartbeat."),
    "desk-mail": FindingKind("The desk's mail server refuses the connection, the login or the sender."),
}
