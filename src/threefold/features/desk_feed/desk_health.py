"""Checks at the site that its emergency desk is up to date, and at the desk its site, its mail and its people."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

from threefold.features.crm_plugin import required_crm
from threefold.health.health_feature import HealthFeature
from threefold.kernel import local_files
from threefold.kernel.errors import ThreefoldError, Unavailable
from threefold.kernel.output.finding import Finding, Severity
from threefold.kernel.output.remedy import Command, FreeText, Remedy, RunsAs
from threefold.kernel.output.words import moment, plural
from threefold.kernel.parsing.json_records import load_record
from threefold.kernel.protocols.desk_protocol import DeskState
from threefold.protect.reports.check_results import DAY_S, HOUR_S, LOCAL_S, MINUTE_S, Check, FindingKind, InStatus
from threefold.settings.sections.sections import Settings

if TYPE_CHECKING:  # a sentinel does not load the checks
    from threefold.health.checks.context import Context


_AWAY: Final = "desk-away"
_FEED: Final = "desk-feed"
_SILENT: Final = "site-silent"
_MAIL: Final = "desk-mail"
_SIGN_INS: Final = "desk-sign-ins"
_REMIND_AFTER_S: Final = 3 * DAY_S  # an invitation lasts that long
_RETRY_S: Final = 600.0  # a restart of the desk, or one failed feed, needs no alert
_OUTDATED: Final = "a notice would miss new customers, and could reach some who have left or opted out"


class DeskHealth(HealthFeature):
    def checks(self, context: Context) -> list[Check]:
        is_desk = context.settings.desk.here
        return [
            Check(
                name="desk",
                question="the emergency desk hears from its site",
                run=partial(check_desk, context),
                kinds={
                    _AWAY: FindingKind("The emergency desk does not answer its site, or it serves another one."),
                    _FEED: FindingKind(
                        "The last feed of the desk has failed, or three feeds are missing. It is a note until the "
                        "first feed.",
                        severities=(Severity.WARNING, Severity.NOTE),
                    ),
                    _SILENT: FindingKind("At the desk: the site sends no heartbeat."),
                },
                every_s=context.at_most(LOCAL_S if is_desk else MINUTE_S),
                in_status=InStatus.ALWAYS if is_desk else InStatus.TO_CONFIRM,
            ),
            Check(
                name="notices",
                question="the desk can send notices",
                run=partial(check_mail, context),
                kinds={_MAIL: FindingKind("The desk's mail server refuses the connection, the login or the sender.")},
                every_s=HOUR_S,
            ),
            Check(
                name="sign-ins",
                question="the desk's employees have signed in within half a year",
                run=partial(check_sign_ins, context),
                kinds={
                    _SIGN_INS: FindingKind(
                        "At the desk: an employee has not signed in for half a year, or has no device. After three "
                        "days, an alert reminds the administrator.",
                        severities=(Severity.NOTE,),
                    )
                },
                every_s=HOUR_S,
                in_status=InStatus.ALWAYS if is_desk else InStatus.NEVER,
                needs_answer=False,
            ),
        ]


async def check_desk(context: Context) -> list[Finding]:
    """Return the findings of a desk or of its site, and none for any other system."""
    settings = context.present_settings
    if settings.desk.here:
        url = settings.crm.public_url if settings.crm else ""
        return list(_at_desk(_own_state(settings), url, context.parts.clock.now()))
    if settings.desk.url is None:
        return []
    from threefold.features.desk_feed.desk_client import connected_desk  # noqa: PLC0415 - only with a desk

    client = connected_desk(settings)
    try:
        state = await client.state()
    except ThreefoldError as error:
        return [_away(error.message, error.hint), Finding(_FEED, Severity.UNKNOWN, "")]
    return list(_at_site(state, settings, context))


async def check_mail(context: Context) -> list[Finding]:
    """Return a finding if a desk could not send a notice. It sends none for years, so nothing else would show that."""
    if not context.settings.desk.here:
        return []
    from threefold.features.desk_feed.desk_client import notice_test  # noqa: PLC0415 - only at a desk
    from threefold.health.checks.receivers import lasting_failure  # noqa: PLC0415

    test = notice_test(context.settings)
    reason = await lasting_failure(test, context) if test else "no mail server is set"
    if not reason:
        return [Finding(_MAIL, Severity.OK, "the mail server accepts the desk's notices", subject="desk")]
    remedy = "check the mail server, or correct [crm.mail] in the settings and restart the desk"
    cause = f"the desk cannot send e-mail ({reason})"
    return [Finding(_MAIL, Severity.WARNING, cause, remedy, "customers would get no notice", "desk")]


async def check_sign_ins(context: Context) -> list[Finding]:
    """Return a note that names who should sign in at a desk, and a reminder, because an idle desk has no visitors."""
    settings = context.settings
    if not settings.desk.here or settings.crm is None:
        return []
    password = settings.secret(settings.crm.password) if settings.crm.password else None
    try:
        async with asyncio.timeout(context.timeout_s):
            absent = await required_crm("an emergency desk").absent_people(settings.crm.dsn, password)
    except (Unavailable, TimeoutError):  # other checks report a database that is away, and a new desk has no tables
        return [Finding(_SIGN_INS, Severity.UNKNOWN, "")]
    if not absent:
        return [Finding(_SIGN_INS, Severity.OK, "all employees have signed in within half a year", subject="desk")]

    remedy = f"ask them to sign in at {settings.crm.public_url}; under More, People, invite them or deactivate them"
    note = Finding(_SIGN_INS, Severity.NOTE, absent, remedy, "they may not get into the desk on the day", "desk")
    return [note, replace(note, id=f"{_SIGN_INS}/reminder", min_delay_s=_REMIND_AFTER_S)]


def _at_site(state: DeskState, settings: Settings, context: Context) -> Iterator[Finding]:
    leader = context.own_status()
    is_refused = leader is not None and leader.epoch < state.epoch
    if is_refused or state.system not in {"", settings.system.name}:
        yield _away(f"the desk serves another site ({state.system})", Command("desk connect", str(settings.desk.url)))
    elif state.failure:
        reason, _, hint = state.failure.partition("; hint: ")
        cause = f"the last feed of the emergency desk failed ({reason})"
        remedy = FreeText(hint) or Command("desk feed")
        yield Finding(_FEED, Severity.WARNING, cause, remedy, _OUTDATED, "desk", min_delay_s=_RETRY_S)
    else:
        yield _age_of_feed(state, Remedy(Command("desk feed").quoted, " feeds it, or says why it cannot"))


def _at_desk(state: DeskState, url: str, now: datetime) -> Iterator[Finding]:
    if not state.system:
        remedy = _at_the_site("connect", url)
        yield Finding(_FEED, Severity.NOTE, "no site has reported to this desk yet", remedy, subject="desk")
        return
    if state.is_silent:
        cause = f"the site {state.system} has been silent since {_time(state.heard_at)}"
        consequence = "its database, its internet connection or Threefold there is down"
        remedy = f"if customers are affected, open an incident at {url}"
        since_s = max(now.timestamp() - state.heard_at, 0.0)
        yield Finding(_SILENT, Severity.WARNING, cause, remedy, consequence, "desk", since_s=since_s, at_once=True)
    else:
        yield Finding(_SILENT, Severity.OK, f"the site {state.system} reports to the desk", subject="desk")
    yield _age_of_feed(state, _at_the_site("feed"))


def _at_the_site(*arguments: str) -> str:
    """Name a command of `threefold desk` for the site. It must not get the desk's sudo or the path of its settings."""
    return Remedy("run at the site: ", Command("", "threefold", "desk", *arguments, runs_as=RunsAs.ANYONE))


def _age_of_feed(state: DeskState, remedy: str) -> Finding:
    if not state.fed_at:
        return Finding(_FEED, Severity.NOTE, "the emergency desk waits for a feed", remedy, subject="desk")
    cause = f"the emergency desk was last fed at {_time(state.fed_at)}"
    if state.left_out:
        cause += f", without {plural(state.left_out, 'invalid row')}"
    if state.has_old_feed:
        return Finding(_FEED, Severity.WARNING, cause, remedy, _OUTDATED, "desk", min_delay_s=_RETRY_S)
    return Finding(_FEED, Severity.OK, cause, subject="desk")


def _away(cause: str, remedy: str) -> Finding:
    consequence = "in a disaster, the desk may be unusable or out of date"
    return Finding(_AWAY, Severity.WARNING, cause, remedy, consequence, "desk", min_delay_s=_RETRY_S)


def _own_state(settings: Settings) -> DeskState:
    """Read the file in which the desk's web server keeps its state. Raises Unavailable."""
    file = settings.path(Path(local_files.DESK_STATE))
    try:
        return load_record(DeskState, file.read_bytes())
    except FileNotFoundError:
        return DeskState()
    except (OSError, ValueError) as error:
        raise Unavailable(f"cannot read {file}: {error}") from None


def _time(seconds: float) -> str:
    return moment(datetime.fromtimestamp(int(seconds), UTC))
