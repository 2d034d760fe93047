"""The options and the help of `threefold keys`."""

from pathlib import Path
from typing import Annotated

import typer

from threefold.cli.shared.options import (
    KeyOptions,
)

NewShares = Annotated[
    Path | None,
    typer.Option("--to", help="Write each share to a file in this folder, instead of showing it.", metavar="DIR"),
]


class ExportOptions(KeyOptions, work="run:export"):
    """Write the key file: from the stores with the passphrase or two shares, or as a copy of the local key file.

    The file contains the current master key and all earlier ones, unencrypted. Only hosts that encrypt or decrypt data
    need it.

    [bold]Example:[/] threefold keys export --to /etc/threefold/master.key
    """

    to: Annotated[Path, typer.Option("--to", help="The new file to write.", metavar="FILE")]


class SheetOptions(KeyOptions, work="sheet:sheet"):
    """Write the recovery file and the recovery sheet, with which the system comes back on a machine that has nothing.

    The file has the stores' addresses, keys and certificates, and the addresses for alerts. It is encrypted: the
    passphrase or two shares open it. With it, `threefold recover` is the only command of a recovery.

    The sheet is one page to print, and has no secret. It has that command, the steps of a recovery without the file,
    and the SQL that frees waiting commits.

    `threefold init` writes the first ones, and `threefold status` says when you need new ones.

    [bold]Example:[/] threefold keys sheet --to /tmp/sheet.html
    """

    to: Annotated[
        Path | None,
        typer.Option(
            "--to",
            help="Where to write the sheet. Default: recovery-sheet.html in the settings' folder.",
            metavar="FILE",
        ),
    ] = None


class SplitOptions(KeyOptions, work="run:split"):
    """Create three shares, any two of which open the master key in the stores. Earlier shares become invalid.

    The shares are shown once, or written to three files. The key and the passphrase do not change.

    [bold]Example:[/] threefold keys split --to /mnt/stick
    """

    to: NewShares = None


class RotateOptions(KeyOptions, work="run:rotate"):
    """Change the master key from now on (--key, then --activate), or the passphrase alone (--passphrase).

    A new key encrypts data from the next epoch on. Stored data is not encrypted again: the old key still opens it, also
    if it was stolen. A new passphrase does not stop an attacker who has the old one and an old copy of the wrapped key.
    In that case, change the key.

    [bold]Examples:[/]

    threefold keys rotate --key        # then copy the key file to every host

    threefold keys rotate --activate   # then restart threefold protect
    """

    key: Annotated[bool, typer.Option("--key", help="Prepare a new master key.")] = False
    activate: Annotated[bool, typer.Option("--activate", help="Activate the prepared key.")] = False
    passphrase: Annotated[bool, typer.Option("--passphrase", help="Change the passphrase, and keep the key.")] = False
    new_passphrase_file: Annotated[
        Path | None,
        typer.Option(
            help="Read the new passphrase from this file. Default: one is generated and shown once.", metavar="FILE"
        ),
    ] = None
    new_shares: Annotated[
        bool, typer.Option("--new-shares", help="With --key: create new shares, which replace the current ones.")
    ] = False
    to: NewShares = None


class KeysVerifyOptions(KeyOptions, work="run:verify"):
    """Verify that your passphrase, shares or key file open the master key and the data in each store.

    Opens each wrapped key with the given passphrase or shares, or tests the key file if none are given. Then uses the
    keys to read data from each store. Exit code 1 if something cannot be opened.

    [bold]Example:[/] threefold keys verify --share-file 1.share --share-file 2.share
    """
