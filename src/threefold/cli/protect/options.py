"""The options and the help of `threefold protect`."""

from typing import Annotated

import typer

from threefold.cli.shared.options import ResidentOptions


class ProtectOptions(ResidentOptions, work="run:protect"):
    """Receive every change of the primary and write it to two of three stores before it is confirmed.

    Runs until it receives SIGTERM or Ctrl-C. A second DRaaS server waits, and takes over when the first is silent. If
    the first one returns, it is fenced and exits with 4; with --wait it becomes the waiting one instead. After a
    fail-over, the new active site is protected. To see what the primary needs: threefold check.

    It takes a snapshot when the log since the last one would take longer to replay than max_replay in the settings.

    With --all, one process protects every system of this host. A system that fails is restarted alone. SIGHUP applies
    new, changed and removed settings files.

    [bold]Example:[/] threefold protect --system crm
    """

    take_over: Annotated[
        bool,
        typer.Option(
            "--take-over",
            help="Take over immediately, even from a running protection service or an unfinished catch-up. A primary "
            "that is a copy or was replaced becomes production.",
        ),
    ] = False
    wait: Annotated[
        bool,
        typer.Option(
            "--wait",
            help="Run as the second protection service: take over when the leader is silent or cannot reach the "
            "primary, and wait again when another one takes over.",
        ),
    ] = False
