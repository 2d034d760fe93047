"""The options and the help of `threefold failover`."""

from typing import Annotated

import typer

from threefold.cli.shared.options import (
    AcceptLoss,
    DryRun,
    KeyOptions,
    Reason,
)


class FailoverOptions(KeyOptions, work="run:failover"):
    """Switch to another site: fence the old one, complete the copy, promote it, protect it.

    No change is lost that the stores have confirmed. If [system] max_wait may have let work go on without them, the
    switch needs --accept-loss. To continue an interrupted switch, run the same command again.

    [bold]Examples:[/]

    threefold failover --dry-run

    threefold failover --planned --to eu-cloud
    """

    to: Annotated[
        str | None, typer.Option(help="The site to make active. Default: the site that is not active.", metavar="SITE")
    ] = None
    planned: Annotated[
        bool, typer.Option("--planned", help="Let the active site's agent shut down its PostgreSQL first.")
    ] = False
    dry_run: DryRun = False
    yes: Annotated[bool, typer.Option("--yes", "--force", help="Switch even if the active site seems healthy.")] = False
    accept_loss: AcceptLoss = False
    here: Annotated[
        bool,
        typer.Option(
            "--here", help="If no agent runs, carry out the switch in this process, on the host with the data folder."
        ),
    ] = False
    abandon: Annotated[
        bool, typer.Option("--abandon", help="End the switch under way, if its site is not active yet.")
    ] = False
    without_files: Annotated[
        bool,
        typer.Option(
            "--without-files",
            help="Switch only the database, and leave the copies of the application's files as they are.",
        ),
    ] = False
    reason: Reason = ""
    until: Annotated[
        str, typer.Option(help="Return when the new site is serving, or is protected.", metavar="STEP")
    ] = "protected"
