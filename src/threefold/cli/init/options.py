"""The options and the help of `threefold init`."""

from pathlib import Path
from typing import Annotated

import typer

from threefold.cli.shared.options import (
    CURRENT_FOLDER,
    Options,
)


class InitOptions(Options, work="run:init"):
    """Create a folder with threefold.toml, the keys, and the data folders of three local storage servers.

    A recovery passphrase is generated and shown once. To use your own, set --passphrase-file or THREEFOLD_PASSPHRASE.

    [bold]Example:[/] threefold init crm && threefold up crm
    """

    folder: Annotated[Path, typer.Argument(help="A new or empty folder.", metavar="DIR")] = CURRENT_FOLDER
    passphrase_file: Annotated[
        Path | None, typer.Option(help="Read the recovery passphrase from the first line of this file.", metavar="FILE")
    ] = None
    port: Annotated[
        int | None,
        typer.Option(
            help="The CRM's port; the other servers get the next free ones. Without it: 8080, 5440, "
            "9101, 9201, 9301, 8090 and 8095, or the next free ones.",
            metavar="PORT",
        ),
    ] = None
