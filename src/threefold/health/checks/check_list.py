"""The list of all checks, with how often each runs. finding_kinds.py describes their findings.

The path of a commit, the files agents and the standby need no entry: the leader observes them all the time
(health/monitor/system_monitor.py), and their findings have the same type.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from importlib import import_module
from typing import Final

from threefold.features.desk import desk_health
from threefold.features.drill.reports_wiring import schedule_of
from threefold.health.alerts.notifier import UNDELIVERED, UNREACHABLE
from threefold.health.checks import (
    clock,
    conditional_create,
    coverage,
    disks,
    expiry,
    integrity,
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
from threefold.kernel.output.finding import Finding
from threefold.protect.reports.check_results import Check, InStatus
from threefold.protect.reports.line_report import TOO_SLOW
from threefold.protect.reports.survival import REDUCED

_LOCAL_S: Final = 10.0  # for a check that reads only small files of this machine
_MINUTE_S: Final = 60.0
_HOUR_S: Final = 3600.0
_DAY_S: Final = 24 * _HOUR_S


def checks_of(context: Context) -> list[Check]:
    """List the checks of a system, in the order in which `threefold check` shows them."""
    groups = (_of_setup, _of_primary, _of_files, _of_stores, _of_jobs, _of_machine, _of_alerts, _of_desk)
    return [check for group in groups for check in group(context)]


def _of_setup(context: Context) -> list[Check]:
    """`threefold up` has just run the required ones, so the leader begins with them after an hour."""
    check = partial(Check, required=True, first_after_s=_HOUR_S)
    run = partial(_imported_late, context)
    of_primary = ("fsync", "full-page-writes", "invalid-indexes")
    return [
        check("primary", "the primary's settings are safe", run("primary", "check_primary"), of_primary, _HOUR_S),
        check("stores", "the stores pass all tests", run("requirements", "check_stores")),
        check("erased", "the stores still have the log", run("attack", "check_erased")),
        Check(
            "keeping",
            "the stores keep what this site deletes",
            run("attack", "check_keeping"),
            (REDUCED,),
            _DAY_S,
            needs_answer=False,
        ),
        check("locks", "locked objects cannot be deleted", run("requirements", "check_locks"), ("lock",), _DAY_S),
        check("keys", "the key survives a disaster", run("requirements", "check_keys")),
        check("failover", "a fail-over is prepared", run("requirements", "check_failover")),
        check("calls", "calls can be switched", run("requirements", "check_calls"), ("calls",), _HOUR_S),
        Check(
            "sheet",
            "the printed recovery sheet is still right",
            partial(printed_sheet.check_sheet, context),
            (printed_sheet.KIND,),
            in_status=InStatus.ALWAYS,
        ),
    ]


def _of_primary(context: Context) -> list[Check]:
    return [
        Check(
            "forecast",
            "a login, a certificate or a slot will stop the protection",
            partial(expiry.check_forecast, context),
            expiry.KINDS,
            every_s=_at_most(_MINUTE_S, context),
            in_status=InStatus.ALWAYS,
        ),
        Check(
            "unlogged-tables",
            "a database has unlogged tables",
            partial(unlogged.check_databases, context),
            (unlogged.KIND,),
            every_s=_at_most(_HOUR_S, context),
            in_status=InStatus.ALWAYS,
        ),
    ]


def _of_files(context: Context) -> list[Check]:
    """`threefold status` looks for these gaps too, with less time (health/status/status_checks.py)."""
    refresh_s = _at_most(5 * _MINUTE_S, context)
    return [
        Check(
            "applications",
            "a database or a folder lacks a set of files",
            partial(coverage.check_applications, context),
            coverage.OF_APPLICATIONS,
            every_s=_at_most(_MINUTE_S, context),
        ),
        Check(
            "providers",
            "an application has files at another provider",
            partial(coverage.check_providers, context),
            coverage.OF_PROVIDERS,
            every_s=12 * refresh_s,
        ),
        Check(
            "sets",
            "the settings lack a stored set of files",
            partial(coverage.check_sets, context),
            coverage.OF_SETS,
            every_s=12 * refresh_s,
            idle_every_s=6 * 12 * refresh_s,
        ),
    ]


def _of_stores(context: Context) -> list[Check]:
    return [
        Check(
            "store-room",
            "the stores have room",
            partial(disks.check_store_room, context),
            (store_room.KIND,),
            every_s=_at_most(_LOCAL_S, context),
            in_status=InStatus.ALWAYS,
        ),
        Check(
            "store-files",
            "the stores can use all their files",
            partial(store_files.check_stores, context),
            (store_files.KIND,),
            every_s=_at_most(5 * _MINUTE_S, context),
            idle_every_s=_HOUR_S,
            in_status=InStatus.TO_CONFIRM,
        ),
        Check(
            "conditional-create",
            "each store refuses a second create",
            partial(conditional_create.check_stores, context.parts.stores),
            (conditional_create.KIND,),
            every_s=_at_most(_MINUTE_S, context),
            idle_every_s=_HOUR_S,
        ),
    ]


def _of_jobs(context: Context) -> list[Check]:
    alerts = context.settings.alerts
    max_ages_s = {"snapshot": alerts.max_snapshot_age.total_seconds(), "scrub": alerts.max_scrub_age.total_seconds()}
    return [
        *JobChecks(context.records, max_ages_s, schedule_of(context.settings), context.parts.clock).all(),
        Check(
            "integrity",
            "the stores have lost data",
            partial(integrity.check_record, context),
            integrity.KINDS,
            every_s=_at_most(_LOCAL_S, context),
            in_status=InStatus.ALWAYS,
        ),
    ]


def _of_machine(context: Context) -> list[Check]:
    check = partial(Check, every_s=_at_most(_LOCAL_S, context), of_leader=True)
    return [
        check(
            "clock", "the clock is right", clock.ClockCheck(context.settings, context.parts.clock).check, (clock.KIND,)
        ),
        check("line", "the line is fast enough", partial(line.check_line, context), (TOO_SLOW,)),
        check("own-disk", "Threefold's disk has room", partial(disks.check_own, context), (disks.OWN,)),
        check(
            "primary-disk",
            "the primary's disks have room",
            partial(disks.check_primary, context),
            (disks.PRIMARY,),
            every_s=_at_most(_MINUTE_S, context),
        ),
        check(
            "access-rules",
            "PostgreSQL reads the access rules in /etc",
            _imported_late(context, "access_rules", "check_rules"),
            ("rules-unread",),
            every_s=_at_most(_MINUTE_S, context),
        ),
        check(
            "store-keys",
            "the present access keys are in use",
            partial(processes.check_store_keys, context),
            (processes.STORE_KEY,),
        ),
        check(
            "settings",
            "the services use the present settings and keys",
            processes.SettingsInUse(context).check,
            (processes.OUTDATED, processes.UNUSABLE),
        ),
    ]


def _of_alerts(context: Context) -> list[Check]:
    return [
        Check(
            "alerts",
            "alerts are delivered",
            partial(receivers.check_delivery, context),
            (UNDELIVERED,),
            every_s=_at_most(_LOCAL_S, context),
            of_leader=True,
        ),
        Check(
            "receivers",
            "the receivers of alerts can be reached",
            partial(receivers.check_connections, context),
            (UNREACHABLE,),
            every_s=12 * _at_most(5 * _MINUTE_S, context),
            first_after_s=_MINUTE_S,
            of_leader=True,
        ),
    ]


def _of_desk(context: Context) -> list[Check]:
    return [
        Check(
            "desk",
            "the emergency desk hears from its site",
            partial(desk_health.check_desk, context),
            desk_health.KINDS,
            every_s=_at_most(_LOCAL_S if context.settings.desk.here else _MINUTE_S, context),
            in_status=InStatus.ALWAYS if context.settings.desk.here else InStatus.TO_CONFIRM,
        ),
        Check(
            "notices",
            "the desk can send notices",
            partial(desk_health.check_mail, context),
            (desk_health.MAIL,),
            _HOUR_S,
        ),
    ]


def _at_most(interval_s: float, context: Context) -> float:
    """Return [alerts] refresh, or this interval if it is shorter."""
    return min(context.settings.alerts.refresh.total_seconds(), interval_s)


def _imported_late(context: Context, module: str, function: str) -> Callable[[], Awaitable[Sequence[Finding]]]:
    """Name a check of this package whose imports would delay the start of `status` and of the protection."""
    return lambda: getattr(import_module(f"{__package__}.{module}"), function)(context)
