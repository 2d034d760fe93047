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


class TestOptions(SystemOptions, work="run:send_test"):
    """Send a test message to the webhook and to each e-mail address.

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
