"""`threefold up`: runs all servers of a folder in the foreground. First checks whether they can start."""

from __future__ import annotations

from typing import Annotated

import typer

from threefold.assembly.local.home import Home
from threefold.assembly.local.preflight import refusal
from threefold.assembly.local.survey import obstacles, standby_folder
from threefold.assembly.local.up_lock import hold_up_lock
from threefold.cli.shared.common import execute
from threefold.cli.shared.options import CURRENT_FOLDER, HomeFolder, Json, Quiet
from threefold.cli.shared.output import Output


def up(
    folder: HomeFolder = CURRENT_FOLDER,
    recover: Annotated[
        bool,
        typer.Option(
            "--recover",
            help="If DIR/primary is missing, first recover it from the stores, up to the last confirmed change.",
        ),
    ] = False,
    new_store: Annotated[
        str | None,
        typer.Option(
            help="Create this store again, because its folder in DIR/storage is lost. It is filled from the others.",
            metavar="STORE",
        ),
    ] = None,
    as_json: Json = False,
    quiet: Quiet = False,
) -> None:
    """Run all servers of DIR on this machine: PostgreSQL, three storage servers, the DRaaS server, the CRM.

    Ports, folders and files are checked before anything is started. An empty CRM gets a sample company. Each start
    prints new links to enrol a device of an administrator and of a customer. If the settings ask for them, as those of
    `threefold init` do, `threefold records serve`, `records watch` and `plan serve` run too, and are restarted if they
    end.

    Each server is a separate process, with its process id in DIR/run. To simulate a failure, end a storage server with
    kill -9, or suspend it with kill -STOP. A storage server that ends is restarted, and the others keep running. If
    PostgreSQL, the DRaaS server or the CRM ends, `up` reports it and stops everything. Ctrl-C stops all servers in
    order; so does closing the terminal, or `threefold down` in another one.

    If DIR/primary is missing and the stores hold its database, `up` refuses to create an empty one: use --recover to
    restore it. If a store's folder is missing, use --new-store. Both options can be combined.

    [bold]Example:[/] threefold init crm && threefold up crm
    """
    output = Output(as_json, quiet)
    home = Home.at(folder, new_store=new_store)
    with hold_up_lock(home.folder, standby_folder(home)):
        error = refusal(obstacles(home, new_store=new_store))
        if error is not None:
            raise error
        from threefold.cli.up.foreground import run  # noqa: PLC0415 - takes a second, which a refusal does not need

        execute(run(home, output, recover=recover, new_store=new_store), output)
