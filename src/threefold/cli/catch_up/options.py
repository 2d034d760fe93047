"""The options and the help of `threefold catch-up`."""

from enum import StrEnum
from pathlib import Path
from typing import Annotated

import typer

from threefold.cli.shared.options import SystemOptions


class IfUnavailable(StrEnum):
    REFUSE = "refuse"
    PROMOTE = "promote"


class CatchUpOptions(SystemOptions, work="run:catch_up"):
    """Fence the old primary, and give a replica every confirmed commit before its promotion.

    This is Patroni's pre_promote command. It runs as PostgreSQL's user on the replica, and exits with 0 when the
    replica has replayed the whole log. The old primary then confirms nothing more. If the stores have no log of the
    cluster, it exits with 0 and a warning. To test it, use `patronictl switchover`.

    It needs the settings and the keys, or with --server only a token.

    [bold]Example:[/] threefold catch-up --data-dir /pg/data --system crm
    """

    data_dir: Annotated[
        Path, typer.Option(help="The replica's data folder.", envvar="PGDATA", metavar="DIR", show_default=False)
    ]
    dsn: Annotated[
        str | None,
        typer.Option(
            "--dsn",
            help="The login on the replica, without a password: a superuser, or a member of pg_monitor. Default: this "
            "user over the Unix socket, then the role in the settings.",
            metavar="DSN",
        ),
    ] = None
    server: Annotated[
        list[str] | None,
        typer.Option(help="Ask this protection service instead of the stores. Repeat it for each one.", metavar="URL"),
    ] = None
    token_file: Annotated[
        Path | None,
        typer.Option(help="The servers' token. Default: the value of THREEFOLD_CATCH_UP_TOKEN.", metavar="FILE"),
    ] = None
    ca_file: Annotated[Path | None, typer.Option(help="Further certificates to trust.", metavar="FILE")] = None
    allow_http: Annotated[bool, typer.Option("--allow-http", help="Allow plain HTTP to another machine.")] = False
    if_unavailable: Annotated[
        IfUnavailable,
        typer.Option(help="If the stores or servers do not answer: fail, or promote and risk confirmed commits."),
    ] = IfUnavailable.REFUSE
    force: Annotated[
        bool,
        typer.Option("--force", help="Outside Patroni, also fence a primary that the replica streams from."),
    ] = False
    timeout: Annotated[
        str, typer.Option(help="How long to wait for each answer of the stores or servers.", metavar="DURATION")
    ] = "30s"
