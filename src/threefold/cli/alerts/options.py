"""The options and the help of `threefold alerts`."""

from pathlib import Path
from typing import Annotated

import typer

from threefold.cli.shared.options import (
    Options,
    SystemOptions,
)

OutputFile = Annotated[
    Path | None, typer.Option("--output", "-o", help="Write or replace this file instead of printing.", metavar="FILE")
]


class SetOptions(SystemOptions, work="change:set_alerts"):
    """Choose where alerts go and which heartbeat is called, and send a test message.

    Without options, it asks. Each receiver replaces the earlier one of its kind, and the others stay. Addresses are
    stored as secrets; env:NAME and file:PATH refer to one instead. Exit code 1 if a receiver does not accept the test.

    A new heartbeat is called once. Running services are restarted, unless that would interrupt the application.

    [bold]ntfy:[/] https://ntfy.sh/TOPIC, or https://USER:PASSWORD@HOST/TOPIC

    [bold]Gotify:[/] https://HOST/message?token=TOKEN

    [bold]Telegram:[/] tgram://BOT_TOKEN/CHAT_ID

    [bold]Example:[/] threefold alerts set --phone https://ntfy.sh/acme-k7x2m9q4
    """

    phone: Annotated[str | None, typer.Option(help="Send alerts to ntfy, Gotify or Telegram.", metavar="URL")] = None
    webhook: Annotated[str | None, typer.Option(help="Post alerts to this URL, as JSON.", metavar="URL")] = None
    email: Annotated[
        list[str] | None, typer.Option(help="Mail alerts to this address; repeat it for more.", metavar="ADDR")
    ] = None
    smtp_server: Annotated[str | None, typer.Option(help="The mail server.", metavar="HOST:PORT")] = None
    smtp_user: Annotated[
        str | None, typer.Option(help="Its user. The password is read from SMTP_PASSWORD.", metavar="NAME")
    ] = None
    heartbeat: Annotated[
        str | None,
        typer.Option(help="Call this URL of a monitor elsewhere while the system is protected.", metavar="URL"),
    ] = None


class TestOptions(SystemOptions, work="run:send_test"):
    """Send a test message to the phone, the webhook and each e-mail address.

    Needs neither the stores nor the database. Exit code 1 if a receiver does not accept the message.

    [bold]Example:[/] threefold alerts test --system crm
    """


class RulesOptions(Options, work="run:rules"):
    """Print the alert rules for Prometheus.

    [bold]Example:[/] threefold alerts rules --output /etc/prometheus/threefold.yml
    """

    file: OutputFile = None


class DashboardOptions(Options, work="run:dashboard"):
    """Print the dashboard for Grafana.

    [bold]Example:[/] threefold alerts dashboard --output threefold.json
    """

    file: OutputFile = None
