"""The options and the help of `threefold source`."""

from typing import Annotated

import typer

from threefold.cli.shared.options import (
    DryRun,
    MetricsListen,
    SystemOptions,
)


class SourceCheckOptions(SystemOptions, work="run:check"):
    """Check both servers, and name what a copy would lack.

    Changes nothing. The exit code is 3 if a problem prevents a complete copy.

    [bold]Example:[/] threefold source check
    """


class SourceInitOptions(SystemOptions, work="run:init"):
    """Copy the roles, the schema and the rows while the application works.

    On the source it creates a publication and a replication slot, and sets REPLICA IDENTITY FULL for tables without a
    key. After an interruption it continues with the remaining tables.

    [bold]Example:[/] threefold source init
    """

    again: Annotated[
        bool, typer.Option("--again", help="Make a new copy. The present one is replaced when the new one is complete.")
    ] = False


class SourceRunOptions(SystemOptions, work="run:run"):
    """Keep the copy current: rows, schema changes, sequences and roles.

    Runs until it receives SIGTERM or Ctrl-C. It compares the rows regularly, and makes a new copy if the source loses
    the slot. It ends with exit code 4 when the copy was promoted or recovered.

    [bold]Example:[/] threefold source run
    """

    metrics_listen: MetricsListen = None


class SourceStatusOptions(SystemOptions, work="run:status"):
    """Measure whether the copy follows the source, and its lag.

    The exit code is 1 if the copy is incomplete, stopped, further behind than max_lag, or unknown. `threefold status`
    also covers the step from the copy to the stores.

    [bold]Example:[/] threefold source status
    """


class CompareOptions(SystemOptions, work="run:compare"):
    """Compare the row count and the checksum of each table now.

    The application may keep writing. The exit code is 1 unless all tables are equal.

    [bold]Example:[/] threefold source compare
    """


class PromoteOptions(SystemOptions, work="run:promote"):
    """Make a copy the application's database. It stops following the source.

    Moves the sequences past all values in use, fills the materialized views, sets the passwords and allows writes. It
    works without the source, and leaves the source's slot.

    [bold]Example:[/] threefold source promote --port 5433
    """

    host: Annotated[str | None, typer.Option(help="A recovered server's host. Default: that of [system].")] = None
    port: Annotated[
        int | None,
        typer.Option(help="A recovered server's port. The host is then 127.0.0.1 by default.", min=1, max=65535),
    ] = None
    planned: Annotated[
        bool, typer.Option("--planned", help="First take the source's last changes. Stop the application before.")
    ] = False
    force: Annotated[bool, typer.Option("--force", help="Promote at once, although the source answers.")] = False


class RemoveOptions(SystemOptions, work="run:remove"):
    """Remove the slot and the publication from the source. The copy's data stays.

    [bold]Example:[/] threefold source remove
    """

    dry_run: DryRun = False
