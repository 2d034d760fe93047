"""`threefold failback`: makes the primary's original site active again, with a planned switch."""

from __future__ import annotations

from typing import Annotated

import typer

from threefold.cli.failover.run import SwitchOptions, switch_over
from threefold.cli.shared.common import execute, settings
from threefold.cli.shared.options import CONFIG, Config, DryRun, Json, Quiet, Reason
from threefold.cli.shared.output import Output
from threefold.engine.failover.switching.steps import StepKind
from threefold.kernel.errors import BadInput


def failback(
    dry_run: DryRun = False,
    reason: Reason = "",
    until: Annotated[
        str, typer.Option(help="Return when the site is serving, or is protected.", metavar="STEP")
    ] = "protected",
    config: Config = CONFIG,
    as_json: Json = False,
    quiet: Quiet = False,
) -> None:
    """Make the primary's original site active again. No change is lost; writes pause for seconds.

    The agent of that site must be running, and its standby must be up to date. To turn the old primary's data folder
    into a standby: threefold standby --site NAME --rebuild

    [bold]Example:[/] threefold failback --dry-run
    """
    output = Output(as_json, quiet)
    found = settings(config, output)
    if until not in {"serving", "protected"}:
        raise BadInput(f"invalid --until: {until!r}", hint="use --until serving or --until protected")
    original_site = found.sites()[0].name
    options = SwitchOptions(
        original_site, planned=True, forced=False, here=False, reason=reason, until=StepKind(until), dry_run=dry_run
    )
    execute(switch_over(found, output, options, None), output)
