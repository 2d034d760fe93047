"""The options and the help of `threefold drill`."""

from pathlib import Path
from typing import Annotated

import typer

from threefold.cli.shared.options import (
    KeyOptions,
    Verbose,
)

_SHEET = "From the recovery sheet"


class DrillRunOptions(KeyOptions, work="run:run"):
    """Recover the newest state into an isolated copy, check it, clean up, and write a signed report.

    The drill checks the tables and foreign keys, and lets the application log in, read and write. It does not connect
    to production, and it stops when a real disaster begins. It prints its verdict, its time and what to do.
    --verbose adds each step and check.

    With --from-stores, it rehearses the recovery sheet: it uses no settings and no key file of this machine, only the
    stores' addresses and keys and the passphrase. Its report says so, and is also written to ./drills.

    Exit code 1 if it fails, 3 if it is refused or stopped.

    [bold]Examples:[/]

    threefold drill run --dry-run

    threefold drill run --plan shop

    threefold drill run --from-stores --store s3://acme-dr/crm --store gs://acme-dr/crm
    """

    plan: Annotated[
        str | None,
        typer.Option(help='The drill plan in the settings. Default: the one named "default".', metavar="NAME"),
    ] = None
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Only show what the drill would need in time, disk and money.")
    ] = False
    if_due: Annotated[bool, typer.Option("--if-due", help="Do nothing unless a drill is due. For a timer.")] = False
    from_stores: Annotated[
        bool,
        typer.Option(
            "--from-stores",
            help="Get the settings and the key from the stores, as `threefold init --from-stores` does.",
            rich_help_panel=_SHEET,
            is_eager=True,  # the callback of --config reads it
        ),
    ] = False
    recovery_file: Annotated[
        Path | None,
        typer.Option(
            help="Rehearse this recovery file: like --from-stores, with the stores and the keys in it.",
            metavar="FILE",
            is_eager=True,  # the callback of --config reads it
            rich_help_panel=_SHEET,
        ),
    ] = None
    store: Annotated[
        list[str] | None,
        typer.Option(help="Two or three times: a store, as on the sheet.", metavar="URL", rich_help_panel=_SHEET),
    ] = None
    name: Annotated[
        str | None,
        typer.Option("--name", help="The system, if the stores have several.", metavar="NAME", rich_help_panel=_SHEET),
    ] = None
    trust_settings: Annotated[
        bool,
        typer.Option(
            "--trust-settings",
            help="Show and use the stored plan's command, and similar settings. Default: a terminal asks; otherwise "
            "they are switched off.",
            rich_help_panel=_SHEET,
        ),
    ] = False
    verbose: Verbose = False


class ScheduleOptions(KeyOptions, work="run_schedule:schedule"):
    """Show or set how often drills are due, and show how they start without attention.

    By default a drill is due twice a year. A daily `threefold drill run --if-due` starts it: the timer of `threefold
    service install`, or a line for cron. The options change [drill] in the settings file.

    [bold]Examples:[/]

    threefold drill schedule

    threefold drill schedule --every quarterly --next 2030-03-01
    """

    every: Annotated[
        str | None,
        typer.Option(help='Set the interval: 90d, monthly, quarterly, "6 months" or yearly.', metavar="TIME"),
    ] = None
    next_due: Annotated[
        str | None,
        typer.Option("--next", help="Set the day of the next drill. none: follow the interval.", metavar="DATE"),
    ] = None


class DrillListOptions(KeyOptions, work="list_reports:list_reports"):
    """Show the drills with their results, the trend, and when the next one is due.

    It shows the reports in the stores and those in this machine's folder.

    [bold]Examples:[/]

    threefold drill list

    threefold drill list --into /tmp/audit
    """

    fetch: Annotated[
        bool,
        typer.Option("--fetch", help="Copy missing reports from the stores, and store those that only the folder has."),
    ] = False
    into: Annotated[
        Path | None, typer.Option(help="Fetch all reports into this folder, for example for an auditor.", metavar="DIR")
    ] = None


class DrillVerifyOptions(KeyOptions, work="verify:verify"):
    """Check the signatures and the chain of the reports. Exit code 1 if one is changed, missing or foreign.

    With the settings, the reports are also compared with those in the stores, which have to answer. An auditor needs
    only the reports and the output of `threefold drill public-key`.

    [bold]Examples:[/]

    threefold drill verify

    threefold drill verify reports --public-key drills.pem --expect 4
    """

    report: Annotated[
        Path | None,
        typer.Argument(
            help="A report (its folder, or a file in it), or a folder of reports. Default: all reports of the system.",
            metavar="REPORT",
            show_default=False,
        ),
    ] = None
    public_key: Annotated[
        Path | None,
        typer.Option(help="Trust the keys in this PEM file. No settings or stores are used.", metavar="FILE"),
    ] = None
    expect: Annotated[
        str | None,
        typer.Option(help="The number or the hash of the newest report. It must be present.", metavar="NUMBER|HASH"),
    ] = None
    alone: Annotated[
        bool, typer.Option("--alone", help="Check only signatures, for a report without the ones before it.")
    ] = False


class PublicKeyOptions(KeyOptions, work="verify:public_key"):
    """Print the public key with which an auditor verifies the reports, as PEM.

    It is no secret. After a change of the master key there are several keys, and the newest is first.

    [bold]Example:[/] threefold drill public-key --output drills.pem
    """

    file: Annotated[Path | None, typer.Option("--output", help="Write it to this new file.", metavar="FILE")] = None
