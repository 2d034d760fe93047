"""The options and the help of `threefold plan`."""

from pathlib import Path
from typing import Annotated

import typer

from threefold.cli.shared.options import (
    KeyOptions,
    MetricsListen,
)

Approved = Annotated[bool, typer.Option("--approved", help="The last approved version, without later changes.")]
CopyName = Annotated[
    str | None, typer.Option("--copy", help="An earlier copy, as `threefold plan list` names it.", metavar="NAME")
]
IncidentId = Annotated[
    str | None,
    typer.Option("--incident", help="An incident instead of the plan: its id, or a part of it.", metavar="ID"),
]


class PlanServeOptions(KeyOptions, work="serve_plan:serve"):
    """Keep the CRM's plan in the stores, and serve it with the incidents.

    Run it at the second site. It also starts and serves when the database is gone. It opens an incident when the active
    site fails, carries out switches of calls, and files what the board writes on its pages in the CRM.

    The pages need the secret link that `threefold plan link` prints.

    [bold]Example:[/] threefold plan serve
    """

    listen: Annotated[
        str | None, typer.Option(help="Listen at this address instead of [plan] listen.", metavar="HOST:PORT")
    ] = None
    metrics_listen: MetricsListen = None


class ShowOptions(KeyOptions, work="run:show"):
    """Show the plan and the open incidents.

    Needs only the stores, so it works when the site and its database are lost. One store is enough.

    [bold]Example:[/] threefold plan show --passphrase-file passphrase.txt
    """

    approved: Approved = False
    copy: CopyName = None
    incident: IncidentId = None


class PdfOptions(KeyOptions, work="run:pdf"):
    """Write the plan as a PDF file, for printing.

    Needs only the stores, so it works when the site and its database are lost. One store is enough.

    [bold]Example:[/] threefold plan pdf --to plan.pdf
    """

    to: Annotated[
        Path | None,
        typer.Option(help="The file to write or replace. Default: plan.pdf or incident.pdf.", metavar="FILE"),
    ] = None
    approved: Approved = False
    copy: CopyName = None
    incident: IncidentId = None


class PlanListOptions(KeyOptions, work="run:list_copies"):
    """List the copies of the plan that the stores keep.

    [bold]Example:[/] threefold plan list
    """


class SaveOptions(KeyOptions, work="run:save"):
    """Save the plan and the incidents from the CRM's database to the stores, once.

    `threefold plan serve` does this after every change.

    [bold]Example:[/] threefold plan save
    """

    force: Annotated[
        bool, typer.Option("--force", help="Use the database's plan also if the stores have a newer one.")
    ] = False


class LinkOptions(KeyOptions, work="run:link"):
    """Print the secret link to the pages of `threefold plan serve`.

    The link stays the same after a restart and on another machine, so the board can write it down beforehand. It
    permits reading the plan, writing to incidents, and switching calls.

    [bold]Example:[/] threefold plan link
    """

    replace: Annotated[bool, typer.Option("--replace", help="Create a new link. The old one stops working.")] = False
