"""`threefold alerts`: tests the receivers of [alerts], and provides the files for Prometheus and Grafana."""

from __future__ import annotations

import json
from importlib.resources import files

import typer
from rich.markup import escape

from threefold.cli.alerts.options import DashboardOptions, RulesOptions, TestOptions
from threefold.health.alerts.alerts_wiring import channels_of, send_trial
from threefold.health.monitor.dashboard import dashboard as build_dashboard
from threefold.kernel.errors import BadInput, Unavailable
from threefold.kernel.output.words import plural
from threefold.settings.sections.sections import load

_LOOK = "Check that the message is shown: a receiver can accept one and drop it later."


async def send_test(given: TestOptions) -> None:
    output, settings = given.output, load(given.config)
    channels = channels_of(settings)
    if settings.alerts.heartbeat:
        output.note("the heartbeat is not tested: a call would say that the system is protected")
    if not channels:
        raise BadInput("[alerts] has no receiver", hint="to choose one: threefold alerts set")
    if not settings.alerts.faults:
        output.warn("[alerts] faults is false: only mass changes are reported")
    output.note(f"sending to {plural(len(channels), 'receiver')}")
    reasons, is_ntfy = await send_trial(settings)
    if is_ntfy:
        output.note("ntfy shows a webhook as JSON. For readable alerts, give its address again: threefold alerts set")
    output.report(
        {"receivers": [{"name": name, "delivered": not why, "reason": why} for name, why in reasons.items()]},
        *(
            f"{name}: [red]failed:[/] {escape(why)}" if why else f"{name}: [green]accepted[/]"
            for name, why in reasons.items()
        ),
        *([] if all(reasons.values()) else [_LOOK]),
    )
    if failed := sum(map(bool, reasons.values())):
        raise Unavailable(
            f"{plural(failed, 'receiver')} did not accept the message",
            hint="if its address or login is wrong: threefold alerts set",
        )


def rules(given: RulesOptions) -> None:
    _print_or_write(files("threefold.health.monitor").joinpath("rules.yml").read_text(), given)


def dashboard(given: DashboardOptions) -> None:
    _print_or_write(json.dumps(build_dashboard(), indent=2) + "\n", given)


def _print_or_write(text: str, given: RulesOptions | DashboardOptions) -> None:
    file, output = given.file, given.output
    if file is not None:
        try:
            file.write_text(text)
        except OSError as error:
            raise BadInput(f"cannot write {file}: {error.strerror}", hint="choose another --output") from None
        output.result({"file": file}, f"wrote {escape(str(file))}")
    elif output.as_json:
        output.result({"content": text})
    else:
        typer.echo(text, nl=False)
