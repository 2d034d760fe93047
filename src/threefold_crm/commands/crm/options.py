"""The options and the help of `threefold crm`."""

from enum import StrEnum
from pathlib import Path
from typing import Annotated

import typer

from threefold.cli.shared.options import (
    CONFIG,
    Config,
    MetricsListen,
    System,
    SystemOptions,
)
from threefold.cli.shared.settings_options import settings_file


def _settings_file(context: typer.Context, option: typer.CallbackParam, value: Path) -> Path:
    from threefold_crm.commands.crm.mail_deferral import deferring  # noqa: PLC0415 - the help does not need it

    with deferring():
        return settings_file(context, option, value)


_Config = Annotated[
    Path,
    typer.Option(
        "--config",
        "-c",
        help="The settings file. Default: threefold.toml in this folder, else the only one in a subfolder.",
        envvar="THREEFOLD_CONFIG",
        metavar="FILE",
        show_default=False,
        readable=False,  # the verb reports that, with its own exit code
        callback=_settings_file,
    ),
]


class ReadOnlyAction(StrEnum):
    ON = "on"
    OFF = "off"
    STATUS = "status"


class LinksOptions(SystemOptions, work="links:links"):
    """Create new links that enrol a device of the first administrator and one of the first customer.

    Each works once, within three days. Earlier links stay valid. `threefold up` prints such links at each start.

    [bold]Example:[/] threefold crm links --config crm/threefold.toml
    """


class MailInOptions(SystemOptions, work="piped_mail:mail_in"):
    """File one e-mail message as an issue or an answer. A message that is given twice is filed once.

    Exits with 75 unless the message is certainly saved, so that a mail server keeps it and tries again.

    [bold]Example:[/] threefold crm mail-in message.eml --config crm/threefold.toml
    """

    file: Annotated[
        Path | None,
        typer.Argument(
            help="The message, such as an .eml file. Default: standard input.", metavar="FILE", readable=False
        ),
    ] = None
    config: _Config = CONFIG


class MailTestOptions(SystemOptions, work="mail_test:mail_test"):
    """Log in at the IMAP and SMTP servers, and say what fails.

    Sends and files no message, and needs no database. Exit code 1 if a login fails.

    [bold]Example:[/] threefold crm mail-test --config crm/threefold.toml
    """


class ServeOptions(SystemOptions, work="run:serve"):
    """Serve the CRM: its pages, its API and the authentication of devices.

    First applies database migrations and the erasure ledger, so that a recovery does not restore erased customer data.
    Several servers can use one database. If threefold.toml also names the stores and the key, requests that customers
    send while the database is unavailable are kept in the stores, and filed later.

    [bold]Example:[/] threefold crm serve --config crm/threefold.toml
    """

    config: Config = CONFIG
    system: System = None
    listen: Annotated[
        str | None, typer.Option(help="Listen at this address instead of the configured one.", metavar="HOST:PORT")
    ] = None
    read_only: Annotated[
        bool,
        typer.Option("--read-only", help="Refuse changes, and write nothing to the database, which can be a standby."),
    ] = False
    metrics_listen: MetricsListen = None


class InviteOptions(SystemOptions, work="run:invite"):
    """Create an invitation link for the first administrator, or for one who lost every device.

    Administrators invite all other users within the CRM.

    [bold]Example:[/] threefold crm invite ada@example.com --name "Ada Lovelace"
    """

    email: Annotated[str, typer.Argument(help="The administrator's e-mail address.", metavar="EMAIL")]
    name: Annotated[str, typer.Option(help="The administrator's full name.")] = "Administrator"
    again: Annotated[
        bool,
        typer.Option("--again", help="Create a link although an administrator has a device, for example a lost one."),
    ] = False


class SampleOptions(SystemOptions, work="run:sample"):
    """Fill an empty CRM with a sample company, and print links for an administrator and a customer.

    [bold]Example:[/] threefold crm sample --config crm/threefold.toml
    """

    seed: Annotated[int, typer.Option(help="The same seed gives the same company.")] = 1


class VerifyLogOptions(SystemOptions, work="run:verify_log"):
    """Verify the history: each record's chain of changes is intact, and the record matches it.

    [bold]Example:[/] threefold crm verify-log --json
    """


class ReadOnlyOptions(SystemOptions, work="run:read_only_mode"):
    """Stop and resume changes in the CRM, for maintenance or before a planned switch. Users can still read.

    The mode is stored in the database, and applies to every CRM server within seconds. If the database accepts no
    writes, start `threefold crm serve --read-only` instead.

    [bold]Example:[/] threefold crm read-only on --reason "moving to the other site" --until 22:00
    """

    action: Annotated[ReadOnlyAction, typer.Argument(help="on, off or status.", metavar="MODE")]
    reason: Annotated[str, typer.Option(help="The reason that users see.")] = "maintenance"
    until: Annotated[
        str, typer.Option(help="The expected end that users see: 22:00 (UTC) or 2026-11-24T22:00Z.", metavar="TIME")
    ] = ""
