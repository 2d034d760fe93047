"""`threefold alerts`: tests the receivers of [alerts], and provides the files for Prometheus and Grafana."""

from __future__ import annotations

import asyncio
import json
import socket
from importlib.resources import files
from pathlib import Path
from typing import Annotated

import typer
from rich.markup import escape

from threefold.assembly.bootstrap.alerts import channels_of
from threefold.assembly.settings.sections import load
from threefold.cli.shared.common import execute
from threefold.cli.shared.options import CONFIG, Config, Json, Quiet
from threefold.cli.shared.output import Output
from threefold.cli.shared.words import count
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import BadInput, Unavailable
from threefold.operations.monitoring.channels import Channel, deliver
from threefold.operations.monitoring.dashboard import dashboard as build_dashboard
from threefold.operations.monitoring.messages import trial_message

app = typer.Typer(no_args_is_help=True)
_LOOK = "Check that the message is shown: a receiver can accept one and drop it later."

OutputFile = Annotated[
    Path | None, typer.Option("--output", "-o", help="Write or replace this file instead of printing.", metavar="FILE")
]


@app.command("test")
def send_test(config: Config = CONFIG, as_json: Json = False, quiet: Quiet = False) -> None:
    """Send a test message to the webhook and to each e-mail address.

    Needs neither the stores nor the database. Exit code 1 if a receiver does not accept the message.

    [bold]Example:[/] threefold alerts test --system crm
    """
    output, settings = Output(as_json, quiet), load(config)
    channels = channels_of(settings)
    if not channels:
        raise BadInput("[alerts] has no receiver", hint=f"set webhook, or email and smtp_server, in {config}")
    if not settings.alerts.faults:
        output.warn("[alerts] faults is false: only mass changes are reported")
    output.note(f"sending to {count(len(channels), 'receiver')}")
    reasons = execute(_send(settings.system.name, channels), output)
    output.result(
        {"receivers": [{"name": name, "delivered": not why, "reason": why} for name, why in reasons.items()]},
        *(
            f"{name}: [red]failed:[/] {escape(why)}" if why else f"{name}: [green]accepted[/]"
            for name, why in reasons.items()
        ),
        *([] if all(reasons.values()) else [_LOOK]),
    )
    if failed := sum(map(bool, reasons.values())):
        raise Unavailable(f"{count(failed, 'receiver')} did not accept the message", hint=f"check [alerts] in {config}")


async def _send(system: str, channels: dict[str, Channel]) -> dict[str, str]:
    clock = SystemClock()
    message = trial_message(system, clock.new_id(), socket.gethostname())
    reasons = await asyncio.gather(*(deliver(channel, message, clock.now()) for channel in channels.values()))
    return dict(zip(channels, reasons, strict=True))


@app.command()
def rules(file: OutputFile = None, as_json: Json = False, quiet: Quiet = False) -> None:
    """Print the alert rules for Prometheus.

    [bold]Example:[/] threefold alerts rules --output /etc/prometheus/threefold.yml
    """
    _print_or_write(
        files("threefold.operations.monitoring").joinpath("rules.yml").read_text(), file, Output(as_json, quiet)
    )


@app.command()
def dashboard(file: OutputFile = None, as_json: Json = False, quiet: Quiet = False) -> None:
    """Print the dashboard for Grafana.

    [bold]Example:[/] threefold alerts dashboard --output threefold.json
    """
    _print_or_write(json.dumps(build_dashboard(), indent=2) + "\n", file, Output(as_json, quiet))


def _print_or_write(text: str, file: Path | None, output: Output) -> None:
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
