"""The options and the help of `threefold upgrade`."""

from typing import Annotated

import typer

from threefold.cli.shared.options import (
    KeyOptions,
)

ToMajor = Annotated[
    int | None,
    typer.Option("--to", help="PostgreSQL's new major version. Without it: a minor upgrade.", metavar="MAJOR"),
]


class UpgradeCheckOptions(KeyOptions, work="run:check"):
    """Show the versions of Threefold and PostgreSQL, and what to do in which order.

    Run it with the newest version of Threefold that you have. During an upgrade it lists the remaining steps.

    [bold]Example:[/] threefold upgrade check --to 18
    """

    to: ToMajor = None


class BeginOptions(KeyOptions, work="run:begin"):
    """Announce that PostgreSQL will be stopped for an upgrade.

    Until `threefold upgrade finish`, no agent fails over or starts PostgreSQL, and `threefold status` says so.

    [bold]Example:[/] threefold upgrade begin --to 18
    """

    to: ToMajor = None


class AcceptOptions(KeyOptions, work="run:accept"):
    """After a major upgrade: protect the new cluster in place of the old one.

    The DRaaS server continues the log for the cluster at the primary's address, and takes its first snapshot. Earlier
    moments stay recoverable. After an interruption, run the command again.

    [bold]Example:[/] threefold upgrade accept
    """

    back: Annotated[bool, typer.Option("--back", help="Go back to a cluster that was protected before.")] = False
    force: Annotated[bool, typer.Option("--force", help="Accept a cluster that was restored from a dump.")] = False
    no_wait: Annotated[bool, typer.Option("--no-wait", help="Do not wait for the first snapshot.")] = False


class FinishOptions(KeyOptions, work="run:finish"):
    """Verify that the primary is protected, and resume automatic fail-over.

    This also ends an upgrade that was given up.

    [bold]Example:[/] threefold upgrade finish
    """

    force: Annotated[bool, typer.Option("--force", help="Finish although the primary is not protected.")] = False


class ForgetOptions(KeyOptions, work="run:forget"):
    """Remove a retired process, so that it holds no new format back.

    Stop it first. A service that runs is refused, and so is one that has registered from another host within the
    last 15 minutes.

    [bold]Example:[/] threefold upgrade forget sentinel@office
    """

    name: Annotated[str, typer.Argument(help="The name that `threefold upgrade check` shows.", metavar="PROCESS")]
    force: Annotated[bool, typer.Option("--force", help="Do not check whether it runs: for a lost host.")] = False
