"""The options and the help of `threefold up`."""

from typing import Annotated

import typer

from threefold.cli.shared.options import (
    CURRENT_FOLDER,
    HomeFolder,
    Options,
)


class UpOptions(Options, work="run:up"):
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

    folder: HomeFolder = CURRENT_FOLDER
    recover: Annotated[
        bool,
        typer.Option(
            "--recover",
            help="If DIR/primary is missing, first recover it from the stores, up to the last confirmed change.",
        ),
    ] = False
    new_store: Annotated[
        str | None,
        typer.Option(
            help="Create this store again, because its folder in DIR/storage is lost. It is filled from the others.",
            metavar="STORE",
        ),
    ] = None
