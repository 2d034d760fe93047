"""The options and the help of `threefold calls`."""

from typing import Annotated

import typer

from threefold.cli.shared.options import (
    DryRun,
    KeyOptions,
)

Reason = Annotated[str, typer.Option(help="The reason, which is recorded in the log.", metavar="TEXT")]


class SwitchOptions(KeyOptions, work="run:switch"):
    """Send new calls to the second contact centre.

    Calls in progress continue. The switch is logged in the stores, and also works if they do not answer. Repeating it
    does no harm. Exit code 1 if it has failed, or its outcome is unknown.

    [bold]Examples:[/]

    threefold calls switch --dry-run

    threefold calls switch --reason "power failure in the main centre"
    """

    reason: Reason = ""
    dry_run: DryRun = False


class BackOptions(KeyOptions, work="run:back"):
    """Send new calls to the main contact centre again.

    [bold]Example:[/] threefold calls back --reason "the main centre works again"
    """

    reason: Reason = ""
    dry_run: DryRun = False


class CallsStatusOptions(KeyOptions, work="run:status"):
    """Show where calls go, and whether that is what the log says.

    A restart or a reload makes Kamailio forget a switch. Exit code 1 if the telephone system differs from the log, or
    its state is unknown.

    [bold]Example:[/] threefold calls status --json
    """


class LogOptions(KeyOptions, work="run:log"):
    """List the switches with who, why and how long, also those that have failed.

    First stores the records that this host has kept while the stores did not answer.

    [bold]Example:[/] threefold calls log --last 0 --json
    """

    last: Annotated[int, typer.Option(help="Show this many switches. 0: all.", metavar="N", min=0)] = 20
