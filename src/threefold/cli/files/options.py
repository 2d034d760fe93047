"""The options and the help of `threefold files`."""

from pathlib import Path
from typing import Annotated

import typer

from threefold.cli.shared.options import (
    KeyOptions,
    OwnerMatch,
    SystemOptions,
)

At = Annotated[
    str | None,
    typer.Option(help="Use the state at this time, which needs its zone. Default: the newest.", metavar="TIME"),
]
FromStore = Annotated[str | None, typer.Option("--from", help="Read this store only.", metavar="STORE")]


class FilesRunOptions(SystemOptions, work="agent:run_agent"):
    """Run the agent that stores the application's files, on the host that has them.

    It connects to the primary as a second standby, and confirms a commit once the files before it are on two stores.
    Commits wait for it when synchronous_standby_names has its name: `threefold check` prints the value. It needs a
    running `threefold protect`, and runs until it receives SIGTERM or Ctrl-C.

    [bold]Example:[/] threefold files run
    """

    standby: Annotated[
        str | None,
        typer.Option(help="The standby name of this host's sets, if the settings have several.", metavar="NAME"),
    ] = None
    site: Annotated[
        str | None,
        typer.Option(
            help="The site whose current files this host has. Default: the first. The agent waits while another site "
            "is active.",
            metavar="NAME",
        ),
    ] = None
    store_all: Annotated[
        bool, typer.Option("--store-all", help="Upload every file again, because all stores have lost some content.")
    ] = False


class FilesListOptions(KeyOptions, work="run:list_files"):
    """List the protected sets of files, a folder, or the versions of one file.

    Reads only the stores. A folder's list includes its deleted files, as long as the stores have them.

    [bold]Examples:[/]

    threefold files list

    threefold files list attachments/2026/11 --at 2026-11-22T10:15:00Z
    """

    path: Annotated[
        str | None, typer.Argument(help="A set, or a folder or file in it.", metavar="[NAME/PATH]", show_default=False)
    ] = None
    at: At = None
    deleted: Annotated[bool, typer.Option("--deleted", help="List only a folder's deleted files, at any depth.")] = (
        False
    )
    from_store: FromStore = None


class FilesRestoreOptions(KeyOptions, work="run:restore"):
    """Restore a file, a folder or a whole set from the stores into DIR, under its own name.

    Never overwrites a file. A deleted file or folder gets its last content. To continue an interrupted restore, run
    the same command again. Exit code 1 if a file was not restored.

    [bold]Examples:[/]

    threefold files restore attachments/2026/11/offer.pdf --into .

    threefold files restore attachments --at 2026-11-22T10:15:00Z --into /srv/old
    """

    path: Annotated[
        str, typer.Argument(help="A set, a folder or file in it, or its absolute path.", metavar="NAME/PATH")
    ]
    into: Annotated[
        Path | None, typer.Option(help="The folder to write into. It is created if necessary.", metavar="DIR")
    ] = None
    in_place: Annotated[
        bool, typer.Option("--in-place", help="Write what is missing to its original place, instead of into DIR.")
    ] = False
    at: At = None
    version: Annotated[
        str | None,
        typer.Option(
            "--version", help="Restore this version of a file, as `threefold files list` shows it.", metavar="ID"
        ),
    ] = None
    deleted: Annotated[bool, typer.Option("--deleted", help="Also restore the deleted files of a folder.")] = False
    owners: Annotated[
        OwnerMatch | None,
        typer.Option(
            help="Give the files their owners by name or by number, also those that are there already with the same "
            "content. Default: by number for a container's volume, otherwise by name."
        ),
    ] = None
    from_store: FromStore = None
