"""The options and the help of `threefold alerts`."""

from inspect import Parameter
from pathlib import Path
from typing import Annotated

import typer

from threefold.cli.shared.channel_options import with_channel_options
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
    secrets, so give an option file:PATH or env:NAME. Exit code 1 if a receiver does not accept the test.

    A new heartbeat is called once. Running services are restarted, unless that would interrupt the application.

    [bold]ntfy:[/] https://ntfy.sh/TOPIC, or https://USER:PASSWORD@HOST/TOPIC

    [bold]Gotify:[/] https://HOST/message?token=TOKEN

    [bold]Telegram:[/] tgram://BOT_TOKEN/CHAT_ID

    [bold]Example:[/] threefold alerts set
    """

    @classmethod
    def parameters(cls) -> list[Parameter]:
        return with_channel_options(super().parameters(), before="config", of_init=False)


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
