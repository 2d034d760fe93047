"""The options and the help of `threefold init`."""

from inspect import Parameter
from pathlib import Path
from typing import Annotated, Final

import typer

from threefold.cli.shared.channel_options import with_channel_options
from threefold.cli.shared.options import (
    AS_OF_HELP,
    CURRENT_FOLDER,
    Options,
)
from threefold.kernel.store_kinds import option_forms

_EXISTING: Final = "For an existing database"
_LOST: Final = "After the loss of the site"
_ATTACK: Final = "After an attack and the recovery"
_DESK: Final = "For an emergency desk"
_FAULTS: Final = "When the protection fails"


class InitOptions(Options, work="run:init"):
    """Create a folder with threefold.toml and the keys: for your database, or for the included CRM.

    With --database, it recognises the application and proposes its files. On a terminal, it asks for what is missing.
    It tests each store, and says how much longer a save will take and what a year will cost.
    It changes nothing in the database. Without --database, the folder is for the included CRM on this machine.

    A recovery passphrase is generated and shown once. To use your own, set --passphrase-file or THREEFOLD_PASSPHRASE.

    With --from-stores, it makes the folder of a lost site again, from two of its stores and its passphrase.

    With --after-attack, it makes a folder with new keys and new stores for a database that was recovered.

    With --desk, it makes an emergency desk on a machine away from the site. That also takes --store and --name.

    [bold]Example:[/] threefold init dr --database postgresql://odoo@localhost/odoo

    [bold]Example:[/] threefold init crm && threefold up crm

    [bold]Example:[/] threefold init dr --from-stores --store s3://acme-dr/crm --store gs://acme-dr/crm
    """

    folder: Annotated[Path, typer.Argument(help="A new or empty folder.", metavar="DIR")] = CURRENT_FOLDER
    database: Annotated[
        str | None,
        typer.Option(
            help="The PostgreSQL to protect, as a connection string. The application's or an administrator's login is "
            "used to look at the tables, and is not stored. The password can be in PGPASSWORD.",
            metavar="DSN",
            rich_help_panel=_EXISTING,
        ),
    ] = None
    store: Annotated[
        list[str] | None,
        typer.Option(
            help=f"Three times: {option_forms('a folder')}. "
            "Add keys of a store's settings as "
            "?endpoint=URL&region=NAME, and at_site=true or false for whether it would be lost with the database. "
            "The credentials are read from S1_KEY, S1_SECRET, S2_KEY and so on. For SFTP, these are the private key's "
            "file and the password, and ?host_key=SHA256:... confirms the server. Default: "
            "three folders in DIR, which do not survive the loss of this machine.",
            metavar="URL",
            rich_help_panel=_EXISTING,
        ),
    ] = None
    files: Annotated[
        list[str] | None,
        typer.Option(
            help="A folder or file of the application, as PATH or NAME=PATH; repeat it for more. Default: those of "
            "the application's usual places that exist.",
            metavar="PATH",
            rich_help_panel=_EXISTING,
        ),
    ] = None
    application: Annotated[
        str | None,
        typer.Option(
            help="Use this preset, such as odoo; an unknown name lists all. Default: by the tables.",
            metavar="NAME",
            rich_help_panel=_EXISTING,
        ),
    ] = None
    role: Annotated[
        str | None,
        typer.Option(
            help="The role for Threefold, which need not exist yet. Default: threefold.",
            metavar="NAME",
            rich_help_panel=_EXISTING,
        ),
    ] = None
    name: Annotated[
        str | None,
        typer.Option(
            "--name",
            help="The system's name in the stores. Default: the database's.",
            metavar="NAME",
            rich_help_panel=_EXISTING,
        ),
    ] = None
    desk: Annotated[
        str | None,
        typer.Option(
            help="The address at which employees and customers reach the desk. With --from-stores: keep the "
            "connection to this desk.",
            metavar="URL",
            rich_help_panel=_DESK,
        ),
    ] = None
    administrator: Annotated[
        str | None,
        typer.Option(help="Invite and alert this first administrator.", metavar="ADDR", rich_help_panel=_DESK),
    ] = None
    company: Annotated[
        str | None, typer.Option(help="The company's name for customers.", metavar="NAME", rich_help_panel=_DESK)
    ] = None
    sender: Annotated[
        str | None,
        typer.Option(help="Send notices from this address, with --smtp-server.", metavar="ADDR", rich_help_panel=_DESK),
    ] = None
    tls_certificate: Annotated[
        Path | None,
        typer.Option(help="The desk's certificate. Default: a proxy has it.", metavar="FILE", rich_help_panel=_DESK),
    ] = None
    tls_key: Annotated[
        Path | None, typer.Option(help="The certificate's private key.", metavar="FILE", rich_help_panel=_DESK)
    ] = None
    from_stores: Annotated[
        bool,
        typer.Option(
            "--from-stores",
            help="Get the settings and the key from the stores in --store, in any order. Two are enough. With several "
            "systems, --name chooses one. For an existing folder, it asks for the secrets that are missing.",
            rich_help_panel=_LOST,
        ),
    ] = False
    recovery_file: Annotated[
        Path | None,
        typer.Option(
            help="Like --from-stores, with the stores, their keys and the other secrets in this recovery file. "
            "`threefold recover FILE` does that and all later steps.",
            metavar="FILE",
            rich_help_panel=_LOST,
        ),
    ] = None
    from_store: Annotated[
        str | None,
        typer.Option(
            "--from", help="With --recovery-file: read this store only.", metavar="STORE", rich_help_panel=_LOST
        ),
    ] = None
    as_of: Annotated[str | None, typer.Option(help=AS_OF_HELP, metavar="TIME", rich_help_panel=_LOST)] = None
    share_file: Annotated[
        list[Path] | None,
        typer.Option(
            help="Twice, instead of the passphrase: a file with a share.", metavar="FILE", rich_help_panel=_LOST
        ),
    ] = None
    trust_settings: Annotated[
        bool,
        typer.Option(
            "--trust-settings",
            help="Show and use stored settings that run a program or contact another host. Default: a terminal asks; "
            "otherwise they are switched off.",
            rich_help_panel=_LOST,
        ),
    ] = False
    after_attack: Annotated[
        Path | None,
        typer.Option(
            help="Take the settings, but no secret, from the folder with which the database was recovered. The stores "
            "are new folders on the same servers; --store 'URL?name=S2' replaces one, and three --store replace all. "
            "Each needs a new access key, and the old one must be revoked. --database names another address of the "
            "recovered server.",
            metavar="OLD_DIR",
            rich_help_panel=_ATTACK,
        ),
    ] = None
    keys_are_new: Annotated[
        bool,
        typer.Option(
            "--keys-are-new",
            help="The access keys in OLD_DIR were made after the attack, and the stolen ones are revoked: keep them. "
            "Default: a terminal asks; otherwise they count as stolen.",
            rich_help_panel=_ATTACK,
        ),
    ] = False
    max_wait: Annotated[
        str | None,
        typer.Option(
            help="How long a save waits before work goes on unprotected, with an alert: at least 5s, or forever. "
            "Default: a terminal asks, and proposes 30s; otherwise forever.",
            metavar="TIME",
            rich_help_panel=_FAULTS,
        ),
    ] = None
    passphrase_file: Annotated[
        Path | None, typer.Option(help="Read the recovery passphrase from the first line of this file.", metavar="FILE")
    ] = None
    port: Annotated[
        int | None,
        typer.Option(
            help="The CRM's port, or with --database that of the first storage server; the other servers get the next "
            "free ones. Without it: 8080, 5440, 9101, 9201, 9301, 8090 and 8095, or the next free ones.",
            metavar="PORT",
        ),
    ] = None

    @classmethod
    def parameters(cls) -> list[Parameter]:
        return with_channel_options(super().parameters(), before="passphrase_file", of_init=True, panel=_FAULTS)
