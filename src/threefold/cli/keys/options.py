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


class RotateOptions(KeyOptions, work="rotate:rotate"):
    """Lock the former passphrase and recovery file out, or change a single kind of key.

    --passphrase is the one command after a person has left. It makes a new passphrase and a new master key, leads
    through the change of the stores' access keys, and writes the new recovery file. It replaces the shares too, unless
    --share-file gives two of them. Running services follow by themselves. After an interruption, repeat it.

    Stored data is not encrypted again: the former keys still open the data from before the change.

    [bold]Example:[/] threefold keys rotate --passphrase
    """

    passphrase: Annotated[
        bool, typer.Option("--passphrase", help="Change the passphrase, the master key and the stores' keys.")
    ] = False
    store_keys: Annotated[
        bool, typer.Option("--store-keys", help="Change only the stores' keys, or those that are left.")
    ] = False
    key: Annotated[bool, typer.Option("--key", help="Prepare a new master key, and keep the passphrase.")] = False
    activate: Annotated[bool, typer.Option("--activate", help="Activate the prepared key.")] = False
    new_passphrase_file: Annotated[
        Path | None,
        typer.Option(
            help="Read the new passphrase from this file. Default: one is generated and shown once.", metavar="FILE"
        ),
    ] = None
    new_shares: Annotated[
        bool, typer.Option("--new-shares", help="Create new shares, which replace the current ones.")
    ] = False
    to: NewShares = None


class KeysVerifyOptions(KeyOptions, work="run:verify"):
    """Verify that your passphrase, shares or key file open the master key and the data in each store.

    Opens each wrapped key with the given passphrase or shares, or tests the key file if none are given. Then uses the
    keys to read data from each store. Exit code 1 if something cannot be opened.

    [bold]Example:[/] threefold keys verify --share-file 1.share --share-file 2.share
    """
