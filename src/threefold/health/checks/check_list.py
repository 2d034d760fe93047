"""The list of all checks: what each asks, which findings it reports, and how often it runs.

A new check needs a function in a file of this folder, and an entry here. `make reference` writes the entries into
docs/reference/checks.md. An optional feature lists its checks itself (health/health_feature.py).

The path of a commit, the files agents and the standby need no entry: the leader observes them all the time
(health/monitor/system_monitor.py), and their findings have the same type.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from importlib import import_module

from threefold.health.alerts.notifier import UNDELIVERED, UNREACHABLE
from threefold.health.checks import (
    changed_order,
    clock_check,
    conditional_create,
    coverage,
    disks,
    earlier_units,
    expiry,
    job_checks,
    line,
    printed_sheet,
    processes,
    receivers,
    store_files,
    store_room,
    unlogged,
)
from threefold.health.checks.context import Context
from threefold.health.checks.job_checks import JobChecks
from threefold.health.health_feature import HealthFeatures, with_inserted
from threefold.kernel.output.finding import Finding, Severity
from threefold.protect.applications import unlogged_table
from threefold.protect.reports.check_results import DAY_S, HOUR_S, LOCAL_S, MINUTE_S, Check, FindingKind, InStatus
from threefold.protect.reports.line_report import TOO_SLOW
from threefold.protect.reports.survival import REDUCED
from threefold.protect.reports.suspected_attack import IN_STORES, REMOVALS_CHECK
from threefold.upkeep.prune.store_clocks import SYNCHRONIZE


def checks_of(context: Context, features: HealthFeatures) -> list[Check]:
    """List the checks of a system, in the order in which `threefold check` shows them."""
    core = [
        *_of_setup(context, features),
        *_of_primary(context),
        *_of_files(context),
        *_of_stores(context),
        *_of_jobs(context),
        *_of_machine(context),
        *_of_alerts(context),
    ]
    additions = [(each.checks_after, _by_name(each.checks(context))) for each in features.each]
    return list(with_inserted(_by_name(core), additions).values())


def _by_name(checks: Sequence[Check]) -> dict[str, Check]:
    return {each.name: each for each in checks}


def _of_setup(context: Context, features: HealthFeatures) -> list[Check]:
    """`threefold up` has just run the required ones, so the leader begins with them after an hour."""
    requirement = partial(Check, required=True, first_after_s=HOUR_S)
    return [
        requirement(
            name="primary",
            question="the primary's settings are safe",
            run=_imported_late("primary_check", "check_primary", context, features),
            kinds={
                "fsync": FindingKind("`fsync` is off, so a crash of the primary's machine damages its files."),
                "full-page-writes": FindingKind(
                    "`full_page_writes` is off, so a crash leaves pages that the WAL cannot repair."
                ),
                "invalid-indexes": FindingKind("A unique index is invalid, and may accept duplicates.", "DATABASE"),
            },
            every_s=HOUR_S,
        ),
        requirement(
            name="stores",
            question="the stores pass all tests",
            run=_imported_late("store_requirements", "check_stores", context),
        ),
        requirement(
            name="erased",
            question="the stores still have the log",
            run=_imported_late("attack", "check_erased", context),
        ),
        Check(
            name="keeping",
            question="the stores keep what this site deletes",
            run=_imported_late("attack", "check_keeping", context),
            kinds={
                REDUCED: FindingKind(
                    "A store no longer [keeps deleted objects](../howto/survive-an-attack.md), or keeps them for a "
                    "shorter time. `PERIOD` is the new one, such as `7d` or `none`.",
                    "STORE/PERIOD",
                )
            },
            every_s=DAY_S,
            needs_answer=False,
        ),
        requirement(
            name="locks",
            question="locked objects cannot be deleted",
            run=_imported_late("store_requirements", "check_locks", context),
            kinds={"lock": FindingKind("An object under a retention lock can be deleted.", "STORE")},
            every_s=DAY_S,
        ),
        requirement(
            name="keys",
            question="the key survives a disaster",
            run=_imported_late("store_requirements", "check_keys", context),
        ),
        Check(
            name="sheet",
            question="the recovery sheet and the recovery file are still right",
            run=partial(printed_sheet.check_sheet, context),
            kinds={
                printed_sheet.KIND: FindingKind(
                    "The printed recovery sheet or the recovery file is outdated.", severities=(Severity.NOTE,)
                )
            },
            in_status=InStatus.ALWAYS,
        ),
    ]


def _of_primary(context: Context) -> list[Check]:
    return [
        Check(
            name="forecast",
            question="a login, a certificate or a slot will stop the protection",
            run=partial(expiry.check_forecast, context),
            kinds={
                "role": FindingKind("Threefold's role cannot log in, or its password expires within 14 days."),
                "slots": FindingKind(
                    "A replication slot will fill the primary's disk, or PostgreSQL will give up Threefold's."
                ),
                "certificate": FindingKind(
                    "The certificate of a store's `endpoint`, its `ca_file`, or one that `dsn` uses, ends within 14 "
                    "days.",
                    "WHOSE",
                ),
                "sort-order": FindingKind(
                    "A replica sorts text in another order than the primary, so its queries can miss rows."
                ),
            },
            every_s=context.at_most(MINUTE_S),
            in_status=InStatus.ALWAYS,
        ),
        Check(
            name="unlogged-tables",
            question="a database has unlogged tables",
            run=partial(unlogged.check_databases, context),
            kinds={
                unlogged_table.KIND: FindingKind(
                    "A recovery gives this table empty. More than three in a database share one finding.",
                    "DATABASE/TABLE",
                )
            },
            every_s=context.at_most(HOUR_S),
            in_status=InStatus.ALWAYS,
        ),
        Check(
            name="indexes",
            question="the indexes fit the primary's sort order",
            run=partial(changed_order.check_databases, context),
            kinds={
                changed_order.KIND: FindingKind(
                    "The C library or ICU [has changed](../howto/upgrade-debian.md#rebuild-the-indexes) since the "
                    "indexes were built. A change of the order that keeps the library's version is not found."
                )
            },
            every_s=context.at_most(HOUR_S),
            in_status=InStatus.ALWAYS,
        ),
    ]


def _of_files(context: Context) -> list[Check]:
    """`threefold status` looks for these gaps too, with less time (health/status/status_checks.py)."""
    refresh_s = context.at_most(5 * MINUTE_S)
    return [
        Check(
            name="applications",
            question="a database or a folder lacks a set of files",
            run=partial(coverage.check_applications, context),
            kinds={
                "left-out/database": FindingKind(
                    "No set has the files of this database of a known application.", "NAME"
                ),
                "left-out/folder": FindingKind("No set has this folder of a known application.", "PATH"),
                "left-out/keys": FindingKind("No set has the keys of this database's application.", "DATABASE"),
            },
            every_s=context.at_most(MINUTE_S),
        ),
        Check(
            name="providers",
            question="an application has files at another provider",
            run=partial(coverage.check_providers, context),
            kinds={
                "left-out/elsewhere": FindingKind(
                    "The application keeps files in a bucket that no set has.", "DATABASE"
                )
            },
            every_s=12 * refresh_s,
        ),
        Check(
            name="sets",
            question="the settings lack a stored set of files",
            run=partial(coverage.check_sets, context),
            kinds={"left-out/set": FindingKind("The stores have a set of files that the settings lack.", "NAME")},
            every_s=12 * refresh_s,
            idle_every_s=6 * 12 * refresh_s,
        ),
    ]


def _of_stores(context: Context) -> list[Check]:
    return [
        Check(
            name=REMOVALS_CHECK,
            question="only Threefold removes objects from the stores",
            run=_imported_late("removals", "check_removals", context, {}),
            kinds={
                IN_STORES: FindingKind(
                    "Needed objects were removed, and not by Threefold: [a suspected attack](status.md#an-attack). It "
                    "lasts until you accept it.",
                    "STORE/TIME",
                    (Severity.CRITICAL,),
                )
            },
            every_s=context.at_most(LOCAL_S),
        ),
        Check(
            name="store-room",
            question="the stores have room",
            run=partial(disks.check_store_room, context),
            kinds={
                store_room.KIND: FindingKind(
                    "An SFTP store or Threefold's storage server has no room or no inodes left, or soon will have "
                    "none.",
                    "STORE",
                )
            },
            every_s=context.at_most(LOCAL_S),
            in_status=InStatus.ALWAYS,
        ),
        Check(
            name="store-files",
            question="the stores can use all their files",
            run=partial(store_files.check_stores, context),
            kinds={
                store_files.KIND: FindingKind(
                    "An SFTP store has [a file or folder that cannot be used](../explanation/sftp.md#stray-files).",
                    "STORE",
                )
            },
            every_s=context.at_most(5 * MINUTE_S),
            idle_every_s=HOUR_S,
            in_status=InStatus.TO_CONFIRM,
        ),
        Check(
            name="conditional-create",
            question="each store refuses a second create",
            run=partial(conditional_create.check_stores, context.parts.stores),
            kinds={
                conditional_create.KIND: FindingKind(
                    "The store overwrites an object that exists, so an old leader cannot be fenced.",
                    "STORE",
                    (Severity.CRITICAL,),
                    conditional_create.remedy_for("STORE"),
                )
            },
            every_s=context.at_most(MINUTE_S),
            idle_every_s=HOUR_S,
        ),
    ]


def _of_jobs(context: Context) -> list[Check]:
    alerts = context.settings.alerts
    max_ages_s = {"snapshot": alerts.max_snapshot_age.total_seconds(), "scrub": alerts.max_scrub_age.total_seconds()}
    return [
        *JobChecks(context.read_fact, max_ages_s, context.parts.clock).all(),
        Check(
            name="integrity",
            question="the stores have lost data",
            run=partial(job_checks.check_integrity, context),
            kinds={
                "data-lost": FindingKind(
                    "[All stores have lost](../howto/scrub-and-repair.md#objects-that-all-stores-have-lost) a part of "
                    "the newest state. It ends when that state is stored again. It is only a warning if a recovery "
                    "can use an earlier snapshot instead.",
                    "WHAT",
                    (Severity.CRITICAL, Severity.WARNING),
                ),
                "moments-lost": FindingKind(
                    "Earlier moments can no longer be recovered. It ends after those moments have expired.",
                    "WHAT",
                    (Severity.NOTE,),
                ),
                "scrub-failed": FindingKind(
                    "A scrub has failed, or has found a lost object such as a document. `scrub-failed/STORE` names a "
                    "store on which a bad copy remains. Both end with a complete scrub that leaves no fault."
                ),
                "verify-failed": FindingKind("The same for `threefold verify`."),
            },
            every_s=context.at_most(LOCAL_S),
            in_status=InStatus.ALWAYS,
        ),
    ]


def _of_machine(context: Context) -> list[Check]:
    check = partial(Check, every_s=context.at_most(LOCAL_S), of_leader=True)
    return [
        check(
            name="clock",
            question="the clock is right",
            run=clock_check.ClockCheck(context.settings, context.parts.clock).check,
            kinds={
                clock_check.KIND: FindingKind(
                    "The clock differs from the stores' by over 5 minutes. Or it has jumped that far within the last "
                    "day, and no store on another machine confirms the new time. `clock/STORE` names a store whose own "
                    "clock is wrong.",
                    remedy=SYNCHRONIZE,
                )
            },
        ),
        check(
            name="line",
            question="the line is fast enough",
            run=partial(line.check_line, context),
            kinds={
                TOO_SLOW: FindingKind("The line to the stores is [too slow](status.md#the-line) for the average WAL.")
            },
        ),
        check(
            name="own-disk",
            question="Threefold's disk has room",
            run=partial(disks.check_own, context),
            kinds={
                disks.OWN: FindingKind(
                    "The disk of Threefold's folder has less than a tenth, and less than 1 GiB, free."
                )
            },
        ),
        check(
            name="primary-disk",
            question="the primary's disks have room",
            run=partial(disks.check_primary, context),
            kinds={
                disks.PRIMARY: FindingKind(
                    "A disk of the primary has less than a tenth, and less than twice `max_wal_size`, free."
                )
            },
            every_s=context.at_most(MINUTE_S),
        ),
        check(
            name="access-rules",
            question="PostgreSQL reads the access rules in /etc",
            run=_imported_late("access_rules", "check_rules", context),
            kinds={
                "rules-unread": FindingKind(
                    "An edit has replaced a link in /etc of a recovered cluster, so PostgreSQL does not read that "
                    "file.",
                    "FILE",
                )
            },
            every_s=context.at_most(MINUTE_S),
        ),
        Check(
            name="units",
            question="the services' units fit this systemd",
            run=partial(earlier_units.check_units, context.settings.system.name),
            kinds={
                earlier_units.KIND: FindingKind(
                    "With systemd 255 or newer, root's units of an earlier release cannot start PostgreSQL."
                )
            },
            every_s=context.at_most(5 * MINUTE_S),
            in_status=InStatus.ALWAYS,
        ),
        check(
            name="store-keys",
            question="the present access keys are in use",
            run=partial(processes.check_store_keys, context),
            kinds={processes.STORE_KEY: FindingKind("A changed access key cannot be used.", "STORE")},
        ),
        check(
            name="settings",
            question="the services use the present settings and keys",
            run=processes.SettingsInUse(context).check,
            kinds={
                processes.OUTDATED: FindingKind("A service needs a restart for changed settings.", "ROLE"),
                processes.UNUSABLE: FindingKind("With the present settings, Threefold would fail at its next start."),
            },
        ),
    ]


def _of_alerts(context: Context) -> list[Check]:
    return [
        Check(
            name="alerts",
            question="alerts are delivered",
            run=partial(receivers.check_delivery, context),
            kinds={
                UNDELIVERED: FindingKind(
                    "The receiver has not accepted an alert or the heartbeat, or its secret cannot be read.", "RECEIVER"
                )
            },
            every_s=context.at_most(LOCAL_S),
            of_leader=True,
        ),
        Check(
            name="receivers",
            question="the receivers of alerts can be reached",
            run=partial(receivers.check_connections, context),
            kinds={
                UNREACHABLE: FindingKind(
                    "The server of the webhook or the phone refuses a connection, or the mail server the login or an "
                    "address.",
                    "RECEIVER",
                    remedy=receivers.REMEDY,
                )
            },
            every_s=12 * context.at_most(5 * MINUTE_S),
            first_after_s=MINUTE_S,
            of_leader=True,
        ),
    ]


def _imported_late(module: str, function: str, *arguments: object) -> Callable[[], Awaitable[Sequence[Finding]]]:
    """Name a check of this package whose imports would delay the start of `status` and of the protection."""
    return lambda: getattr(import_module(f"{__package__}.{module}"), function)(*arguments)
