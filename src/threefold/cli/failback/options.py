"""The options and the help of `threefold failback`."""

from typing import Annotated

import typer

from threefold.cli.shared.options import (
    AcceptLoss,
    DryRun,
    KeyOptions,
    Reason,
)


class FailbackOptions(KeyOptions, work="run:failback"):
    """Make the primary's original site active again. No change is lost; writes pause for seconds.

    The agent of that site must be running, and its standby must be up to date. To turn the old primary's data folder
    into a standby: threefold standby --site NAME --rebuild

    [bold]Example:[/] threefold failback --dry-run
    """

    dry_run: DryRun = False
    accept_loss: AcceptLoss = False
    reason: Reason = ""
    until: Annotated[str, typer.Option(help="Return when the site is serving, or is protected.", metavar="STEP")] = (
        "protected"
    )
