"""`threefold drill schedule`."""

from __future__ import annotations

import os
import shlex
import stat
from collections.abc import Iterator
from datetime import UTC, date, timedelta
from pathlib import Path
from typing import Any

from threefold.cli.drill.options import ScheduleOptions
from threefold.features.drill.reports.drill_schedule import DrillHistory, day_of
from threefold.features.drill.reports_wiring import archive_of, schedule_of
from threefold.host.process_table import ProcessRole
from threefold.host.systemd.unit_folder import SYSTEM_UNITS, installed_units
from threefold.kernel import local_files
from threefold.kernel.clock import SystemClock
from threefold.kernel.disk import secret_file
from threefold.kernel.errors import BadInput
from threefold.kernel.installation import lasting_python, systems_folder
from threefold.kernel.output.words import duration
from threefold.kernel.parsing.text_file import read_text
from threefold.kernel.parsing.time_text import read_moment
from threefold.settings.deployment_reader import deployment_of
from threefold.settings.sections.drill_section import drill_interval
from threefold.settings.sections.sections import Settings, load


async def schedule(given: ScheduleOptions) -> None:
    settings = given.settings  # invalid settings are refused before they are changed
    changes: dict[str, str | date | None] = {} if given.every is None else {"every": _interval(given.every)}
    changes |= {} if given.next_due is None else {"next_due": _day(given.next_due)}
    if changes:
        settings = given.settings = _change_settings(given.config, changes)
        given.output.note(
            f"Changed {given.config}. To make the alert follow it, {deployment_of(settings).restart_advice()}."
        )
    async with given.open("look") as parts:
        inventory = await archive_of(parts).inventory()
    if inventory.trouble:
        given.output.warn(f"{inventory.trouble}, so only the reports on this machine count")
    facts = _facts(settings, given.config.absolute(), DrillHistory.of(inventory.ordered))
    given.output.result(facts, *_lines(settings, given.config, facts))


def _interval(text: str) -> str:
    try:
        interval = drill_interval(text)
    except ValueError as error:
        raise BadInput(f"invalid interval: {error}", hint="for example: --every 90d, or --every quarterly") from None
    if interval < timedelta(days=1):
        raise BadInput(
            f"the interval {text!r} is shorter than a day", hint='m means minutes; write months as "3 months" or 91d'
        )
    return f"{interval.total_seconds():.0f}s" if interval % timedelta(days=1) else f"{interval.days}d"


def _day(text: str) -> date | None:
    today, plain = SystemClock().now().astimezone(UTC).date(), text.strip().lower()
    if plain == "none":
        return None
    if plain in {"today", "tomorrow"}:
        return today + timedelta(days=plain == "tomorrow")
    try:
        day = read_moment(text, default_zone=UTC).date()
    except BadInput:
        hint = f"write year, month and day, like {today}"
        raise BadInput(f"invalid or ambiguous day for --next: {text!r}", hint=hint) from None
    if not today <= day <= today + timedelta(days=3660):
        raise BadInput(
            f"{day} is {'in the past' if day < today else 'more than ten years away'}", hint="check the year"
        )
    return day


def _change_settings(config: Path, changes: dict[str, str | date | None]) -> Settings:
    """Keeps the file's comments, line ends, owner and mode. None removes a key. Raises BadInput."""
    import tomlkit  # noqa: PLC0415 - only for a change

    for key in changes:
        if variable := next((name for name in os.environ if name.upper() == f"THREEFOLD_DRILL__{key.upper()}"), None):
            raise BadInput(f"{variable} overrides the settings file", hint=f"change the variable, or: unset {variable}")
    file = config.resolve()
    document = tomlkit.parse(read_text(file))
    section = document.setdefault("drill", tomlkit.table())
    for key, value in changes.items():
        if value is None:
            section.pop(key, None)
        else:
            section[key] = value
    mode = stat.S_IMODE(file.stat().st_mode)
    line_end = "\r\n" if b"\r\n" in file.read_bytes() else "\n"
    secret_file.replace(file, tomlkit.dumps(document).replace("\r\n", "\n").replace("\n", line_end))
    file.chmod(mode)
    return load(config)


def _facts(settings: Settings, config: Path, history: DrillHistory) -> dict[str, Any]:
    rules, now = schedule_of(settings), SystemClock().now()
    due, overdue_at = rules.due(history, now), rules.overdue_at(history.passed_at)
    timers = (
        unit for unit in installed_units(SYSTEM_UNITS) if unit.role is ProcessRole.DRILL and ".timer" in unit.name
    )
    command = shlex.join(
        [str(lasting_python()), "-m", "threefold", "drill", "run", "--if-due", "-q", "-c", str(config)]
    )
    return {
        "every_seconds": rules.every.total_seconds(),
        "last_passed": history.passed and history.passed.began_at,
        "next_due": day_of(due.next_due),
        "due": due.run,
        "failed": history.failed is not None,
        "text": due.text,
        "alert_from": overdue_at and day_of(overdue_at),
        "timer": next((unit.name for unit in timers if unit.system == settings.system.name), None),
        "cron": "30 2 * * * " + command.replace("%", r"\%") + " >/dev/null",
    }


def _lines(settings: Settings, config: Path, facts: dict[str, Any]) -> Iterator[str]:
    every, max_age = settings.drill.every, settings.alerts.max_drill_age
    named = {91: " (four times a year)", 182: " (twice a year)"}.get(every.days, "")
    interval = duration(every.total_seconds()) if every % timedelta(days=1) else f"{every.days} d{named}"
    alert = f"from {facts['alert_from']}" if facts["alert_from"] else "until a drill has passed"
    if max_age is not None:
        alert = f"{alert if max_age else 'never'}, set by [alerts] max_drill_age"
    yield f"Interval:      {interval}"
    yield f"Last passed:   {(facts['last_passed'] or 'never')[:10]}"
    yield f"Next due:      {facts['next_due']}{'; a failed drill is repeated earlier' * facts['failed']}"
    yield f"Overdue alert: {alert}"
    yield ""
    yield facts["text"]
    if facts["timer"]:
        yield f"{facts['timer']} checks every night, and starts a due drill."
        return
    yield "[yellow]This machine has no timer for drills.[/] To start them here without attention:"
    if config.absolute().parent == systems_folder():
        yield f"  with systemd:  threefold service install {shlex.quote(config.stem)} --role drill"
    elif config.name == local_files.SETTINGS:
        yield f"  with systemd:  threefold service install {shlex.quote(str(config.absolute().parent))}"
    else:
        yield f"  with systemd:  keep the settings as {systems_folder() / settings.system.name}.toml, and run"
        yield f"                 threefold service install {settings.system.name} --role drill"
    yield "  with cron:     add this line with `crontab -e`"
    yield facts["cron"]
