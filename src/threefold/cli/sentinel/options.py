"""The options and the help of `threefold sentinel`."""

from typing import Annotated

import typer

from threefold.cli.shared.options import ResidentOptions


class SentinelOptions(ResidentOptions, work="run:sentinel"):
    """Monitor the primary, the DRaaS server and the stores from this machine, and report to the stores.

    Runs until it receives SIGTERM or Ctrl-C. It decides nothing; its reports let the failure detector distinguish a
    failed site from a broken connection. Run one at the primary's site and one at a third site.

    With --all, one process monitors every system of this host. SIGHUP applies new, changed and removed settings files.

    [bold]Example:[/] threefold sentinel --name office-door --site karachi-office
    """

    name: Annotated[
        str | None,
        typer.Option(help="A unique name, which diagnoses show. Default: the name of this host.", metavar="NAME"),
    ] = None
    site: Annotated[
        str | None,
        typer.Option(
            help="The site where it runs. Default: the primary's site if the primary's data folder is on this machine, "
            "otherwise a third site.",
            metavar="SITE",
        ),
    ] = None
    every: Annotated[
        str, typer.Option(help="The interval of its reports to the stores, from 200ms to 10s.", metavar="DURATION")
    ] = "1s"
    writes: Annotated[
        str,
        typer.Option(
            help="The interval of empty test commits on the active primary; 0s disables them.", metavar="DURATION"
        ),
    ] = "10s"
