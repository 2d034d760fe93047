"""The options and the help of `threefold store`."""

from typing import Annotated

import typer

from threefold.cli.shared.options import (
    DryRun,
    KeyOptions,
)

Rate = Annotated[
    str | None,
    typer.Option(help="The maximum rate from and to each store. Default: no limit.", metavar="20MB/s"),
]


class ReplaceOptions(KeyOptions, work="replace_at_url:replace"):
    """Replace a store by a new one, while commits continue. The old store may be lost.

    It asks for the new store's key, tests it, and changes the settings. The running Threefold fills the new store and
    switches to it. The command ends with a new recovery sheet and recovery file. It can be interrupted and repeated.

    Without URL, it follows a replacement that you have written into the settings: a [[store]] with replaces = "S2".

    [bold]Example:[/] threefold store replace S2 sftp://ann@backup.example/~/dr
    """

    store: Annotated[str, typer.Argument(help="The store to replace.", metavar="STORE")]
    url: Annotated[
        str | None,
        typer.Argument(
            help="The new store, as for `threefold init --store`: an SFTP server, a bucket or a folder. Without a "
            "terminal, its key is read from the variables of the old store's name, such as S2_KEY and S2_SECRET.",
            metavar="URL",
            show_default=False,
        ),
    ] = None
    dry_run: Annotated[
        bool,
        typer.Option("--dry-run", help="Only test the new store. Without URL, also keep its key if that is missing."),
    ] = False
    abandon: Annotated[
        bool, typer.Option("--abandon", help="Cancel the replacement, if the new store has not taken over yet.")
    ] = False


class ScrubOptions(KeyOptions, work="run:scrub"):
    """Read and verify every object on every store, and repair missing or damaged copies from the other stores.

    It can run while a DRaaS server runs. An interrupted scrub continues where it stopped. Exit code 1 if no store has
    an intact copy of an object.

    [bold]Example:[/] threefold store scrub --rate 20MB/s
    """

    rate: Rate = None
    fresh: Annotated[
        bool, typer.Option("--fresh", help="Start from the beginning, and do not continue an interrupted scrub.")
    ] = False


class RepairOptions(KeyOptions, work="run:repair"):
    """Copy to one store the objects that it lacks, and those that the last scrub found damaged on it.

    [bold]Example:[/] threefold store repair S2 --rate 50MB/s
    """

    store: Annotated[str, typer.Argument(help="The store to repair.", metavar="STORE")]
    rate: Rate = None
    declare_empty: Annotated[
        bool,
        typer.Option(
            "--declare-empty",
            help="For an SFTP store without its marker: state that it is new, or that its data is lost. The running "
            "Threefold then fills it. If its disk is only unmounted, mount that instead.",
        ),
    ] = False


class LockOptions(KeyOptions, work="run:lock"):
    """Extend the retention locks of all needed objects now; `threefold protect` does this automatically.

    Use it for objects that are older than the [locks] setting, or if no DRaaS server runs. Exit code 1 if an object
    cannot be locked.

    [bold]Example:[/] threefold store lock
    """


class UnhideOptions(KeyOptions, work="unhide:unhide"):
    """After an attack, restore the objects that delete markers or newer versions hide in S3 buckets with locks.

    It verifies each version with the master key, and copies the right one to the top. Objects that the attacker has
    added get a delete marker. It removes no version, and can be interrupted and repeated. Exit code 1 if objects may
    still be hidden.

    Without settings, give --store: then it needs only the access keys and the passphrase.

    [bold]Example:[/] threefold store unhide --dry-run
    """

    dry_run: DryRun = False
    since: Annotated[
        str | None,
        typer.Option(
            help="A time shortly before the attack. What was deleted or replaced before it stays so.", metavar="TIME"
        ),
    ] = None
    store: Annotated[
        list[str] | None,
        typer.Option(
            help="A store, as for `threefold init --from-stores`; repeat it for each. The credentials are read from "
            "S1_KEY, S1_SECRET, S2_KEY and so on. Default: the stores of the settings.",
            metavar="URL",
        ),
    ] = None
    name: Annotated[
        str | None,
        typer.Option("--name", help="With --store: the system's name. Default: the only one.", metavar="NAME"),
    ] = None


class StoreStatusOptions(KeyOptions, work="run:status"):
    """Show each store's contents, the last scrub's findings, its response times, and a score for comparison.

    [bold]Example:[/] threefold store status --json
    """
