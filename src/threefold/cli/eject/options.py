"""The options and the help of `threefold eject`."""

from pathlib import Path
from typing import Annotated

import typer

from threefold.cli.shared.options import (
    KeyOptions,
)


class EjectOptions(KeyOptions, work="run:eject"):
    """Export everything on one store as plain PostgreSQL base backups, WAL files and the application's files.

    PostgreSQL can recover from the folder without Threefold; README.md in it has the commands. Run the command again
    to continue after an interruption, or to add newer data.

    [bold]Example:[/] threefold eject --store S2 --to /mnt/disk/crm
    """

    store: Annotated[str, typer.Option("--store", help="Read only this store.", metavar="NAME")]
    to: Annotated[Path, typer.Option("--to", help="A new or empty folder, or that of an earlier run.", metavar="DIR")]
