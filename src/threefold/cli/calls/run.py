"""`threefold calls`: moves telephone calls to the second contact centre and back, and shows where they go."""

from __future__ import annotations

from typing import Final

from rich.console import RenderableType
from rich.text import Text

from threefold.cli.calls.options import BackOptions, CallsStatusOptions, LogOptions, SwitchOptions
from threefold.cli.shared.common import ask_opener, settings_for_disaster, user_at_host
from threefold.cli.shared.options import KeyOptions
from threefold.cli.shared.output import Output
from threefold.cli.shared.terminal_format import facts_table, moment
from threefold.features.calls.call_switch import MAX_REASON_LENGTH
from threefold.features.calls.calls_wiring import open_call_switch
from threefold.features.calls.switch_record import CallRecord, CallStatus, Centre
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import BadInput, ThreefoldError, Unavailable
from threefold.kernel.output.words import duration
from threefold.settings.sections.sections import Settings

_COMMANDS: Final = {"second": "threefold calls switch", "main": "threefold calls back"}
_COLOURS: Final = {"done": "green", "failed": "red", "unknown": "yellow"}


async def switch(given: SwitchOptions) -> None:
    await _move(given, "second")


async def back(given: BackOptions) -> None:
    await _move(given, "main")


async def _move(given: SwitchOptions | BackOptions, to: Centre) -> None:
    output, settings, opener = given.output, _settings(given), given.opener
    if len(given.reason) > MAX_REASON_LENGTH:
        raise BadInput(f"--reason is longer than {MAX_REASON_LENGTH} characters", hint="shorten it")
    async with open_call_switch(settings, opener) as calls:
        if given.dry_run:
            _print_preview(output, to, await calls.preview(to))
            return
        output.note(f"switching calls to the {to} centre")
        record = await calls.switch(
            to, by=user_at_host(), reason=given.reason.strip(), request_id=SystemClock().new_id()
        )
    _print_switch(output, record)


def _print_preview(output: Output, to: Centre, steps: list[str]) -> None:
    heading = f"Would send calls to the {to} centre:" if steps else f"Calls already go to the {to} centre."
    lines = [Text(f"  {number}. {step}") for number, step in enumerate(steps, 1)]
    output.result({"dry_run": True, "to": to, "steps": steps}, heading, *lines, "Nothing was changed.")


def _print_switch(output: Output, record: CallRecord) -> None:
    if not record.logged:
        output.warn(f"the switch was not logged in the stores: {record.not_logged}")
        output.note("when the stores answer, run `threefold calls log` on this host to log it")
    if record.outcome == "unknown":
        hint = f"repeat `{_COMMANDS[record.to]}`; {record.hint}".removesuffix("; ")
        raise Unavailable(f"it is unknown whether the calls have moved: {record.text}", hint=hint)
    if not record.ok:
        raise Unavailable(f"the switch has failed: {record.text}", hint=record.hint)
    then = ["To switch back: threefold calls back"] if record.to == "second" else []
    output.result(record.as_record(), Text(f"{_sentence(record.text)} ({duration(record.seconds)}).", "green"), *then)


async def status(given: CallsStatusOptions) -> None:
    output, settings, opener = given.output, _settings(given), given.opener
    async with open_call_switch(settings, opener, ask_opener) as calls:
        found = await calls.status()
    output.result({**found.as_record(), "automatic": settings.calls.automatic}, _status_table(found, settings))
    if found.system_error or found.log_error:
        raise Unavailable(found.system_error or f"cannot read the log: {found.log_error}", hint=found.hint)
    if found.unconfirmed is not None:
        raise Unavailable(found.text, hint=f"repeat `{_COMMANDS[found.unconfirmed]}`")
    if found.differs and found.wanted is not None:
        hint = f"run `{_COMMANDS[found.wanted]}`"
        if found.last is not None and found.last.to == found.position:
            hint = f"the last switch was not confirmed: repeat `{_COMMANDS[found.last.to]}`, or {hint}"
        elif found.routing is not None and found.routing.is_set_to(found.wanted):
            other = _COMMANDS["main" if found.wanted == "second" else "second"]
            hint = f"the {found.wanted} centre does not answer Kamailio's probes: repair it, or run `{other}`"
        raise Unavailable(found.text, hint=hint)


def _status_table(found: CallStatus, settings: Settings) -> RenderableType:
    rows = facts_table()
    fine = not (found.differs or found.unconfirmed or found.system_error or found.log_error)
    rows.add_row("state", Text(found.text, "green" if fine else "yellow"))
    rows.add_row("switched by", found.connector if settings.calls.kamailio else "a webhook, which reports no state")
    for each in found.routing.destinations if found.routing else ():
        rows.add_row(f"{each.centre} centre", Text(f"{each.address} ({each.state})"))
    for address in found.routing.others if found.routing else ():
        rows.add_row("not in [calls]", Text(f"{address} (active)", "yellow"))
    rows.add_row("automatic", "yes, by `threefold plan serve`" if settings.calls.automatic else "no")
    rows.add_row("last switch", _entry(found.last) if found.last else "unknown" if found.log_error else "none")
    return rows


async def log(given: LogOptions) -> None:
    output, settings, opener = given.output, settings_for_disaster(given.config, given.output, "plan"), given.opener
    async with open_call_switch(settings, opener, ask_opener) as calls:
        try:
            _print_log(output, await calls.log(given.last))
        except ThreefoldError:
            if local := await calls.not_logged():
                _print_log(output, local)
            raise
        if calls.damaged:
            raise calls.damaged[0]


def _print_log(output: Output, records: list[CallRecord]) -> None:
    empty = "No calls were switched yet. Try: threefold calls switch --dry-run"
    entries = Text("\n\n").join(map(_entry, records)) if records else empty
    output.result({"switches": [record.as_record() for record in records]}, entries)


def _entry(record: CallRecord) -> Text:
    took = (
        f" in {duration(record.seconds)}"
        if record.ok
        else f" after {duration(record.seconds)}"
        if record.seconds
        else ""
    )
    heading = f"{moment(record.at.replace(microsecond=0))}  to {record.to}: "
    lines = [
        f"by {record.by}: {record.reason}" if record.reason else f"by {record.by}",
        *([] if record.ok else [record.text]),
        *([] if record.logged else [f"not logged: {record.not_logged}"]),
    ]
    details = "".join(f"\n{_printable(line)}" for line in lines)
    return Text.assemble(heading, (record.outcome, _COLOURS.get(record.outcome, "")), took, details)


def _printable(text: str) -> str:
    """A reason may come from a form of the CRM, and must not control the terminal."""
    return "".join(each if each.isprintable() else " " for each in text)


def _sentence(text: str) -> str:
    return text[:1].upper() + text[1:]


def _settings(given: KeyOptions) -> Settings:
    settings = settings_for_disaster(given.config, given.output, "plan")
    if not settings.calls.configured:
        raise BadInput(
            "[calls] names no telephone system",
            hint=f"set kamailio or webhook in {given.config} (docs/howto/switch-calls.md)",
        )
    return settings
