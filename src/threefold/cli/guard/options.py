"""The options and the help of `threefold guard`."""

from typing import Annotated

import typer

from threefold.cli.shared.options import SystemOptions


class GuardOptions(SystemOptions, work="run:guard"):
    """Let work go on when commits have waited for the stores longer than [system] max_wait.

    It runs until SIGTERM or Ctrl-C, and needs only the primary. While it confirms commits, a loss of the site would
    lose them: it sends an alert and records the period. The protection returns by itself. `threefold up` and
    `threefold service install` run it for you.

    [bold]Examples:[/]

    threefold guard --system crm

    threefold guard --now
    """

    now: Annotated[
        bool,
        typer.Option(
            "--now",
            help='Let work go on at once, also with max_wait = "forever", until the protection is back. The command '
            "returns when saves do; the guard stays in the background.",
        ),
    ] = False
