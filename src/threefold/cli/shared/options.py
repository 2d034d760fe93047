"""The base classes of the verbs' options, and the options that several verbs share.

The help imports this module and each verb's ``options.py``, so these import no work at their top level.
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from enum import StrEnum
from functools import cached_property
from inspect import Parameter, get_annotations
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from threefold.cli.shared.settings_options import home_folder, settings_file
from threefold.kernel import local_files

if TYPE_CHECKING:
    from threefold.cli.shared.output import Output
    from threefold.kernel.crypto.wrapped_keys import Opener
    from threefold.protect.components import Components
    from threefold.settings.sections.sections import Settings

# ruff: noqa: PLC0415 - the methods import what they need when a verb runs

Config = Annotated[
    Path,
    typer.Option(
        "--config",
        "-c",
        help="The settings file. Default: threefold.toml in this folder, else the only one in a subfolder.",
        envvar="THREEFOLD_CONFIG",
        metavar="FILE",
        show_default=False,
        callback=settings_file,
    ),
]
# These two must be named ``system`` and ``all_systems``: the callback of ``--config`` reads them.
System = Annotated[
    str | None, typer.Option(help="Use the settings in /etc/threefold/NAME.toml.", metavar="NAME", is_eager=True)
]
AllSystems = Annotated[bool, typer.Option("--all", help="All systems in /etc/threefold.", is_eager=True)]
HomeFolder = Annotated[
    Path,
    typer.Argument(
        help="The folder that `threefold init` created. Default: this folder, else the only subfolder with a "
        "threefold.toml.",
        metavar="DIR",
        show_default=False,
        callback=home_folder,
    ),
]
DryRun = Annotated[bool, typer.Option("--dry-run", help="Show what would be done, and change nothing.")]
Verbose = Annotated[bool, typer.Option("--verbose", "-v", help="Also print the technical details.")]
Reason = Annotated[str, typer.Option(help="The reason, which is recorded in the journal.", metavar="TEXT")]
AcceptLoss = Annotated[
    bool,
    typer.Option("--accept-loss", help="Go on even if saves are lost that the guard confirmed without the stores."),
]
MetricsListen = Annotated[
    str | None,
    typer.Option(
        help="Serve /metrics, /livez and /readyz at HOST:PORT, or at HOST with the default port; off disables them. "
        "Default: 127.0.0.1.",
        envvar="THREEFOLD_METRICS_LISTEN",
        metavar="ADDR",
    ),
]
PassphraseFile = Annotated[
    Path | None,
    typer.Option(
        help="Open the wrapped master key in the stores with the passphrase in this file. If the key file is missing, "
        "THREEFOLD_PASSPHRASE can be set instead.",
        metavar="FILE",
    ),
]
ShareFile = Annotated[
    list[Path] | None,
    typer.Option(
        help="Open the wrapped master key with two of the three shares: give the option twice, with one file each. If "
        "the key file is missing, THREEFOLD_SHARE_FILES can be set instead.",
        metavar="FILE",
    ),
]
AS_OF_HELP = (
    "After an attack: read the stores as they were at this time, by their own clocks. Without it, the command shows "
    "the traces of an attack, and proposes a time. `now` reads the stores as they are, despite such traces."
)
AsOf = Annotated[str | None, typer.Option(help=AS_OF_HELP, metavar="TIME")]

CONFIG = Path(local_files.SETTINGS)
CURRENT_FOLDER = Path()


class OwnerMatch(StrEnum):
    """The values of --owners: whether a restored file keeps the name or the number of its owner."""

    NAME = "name"
    NUMBER = "number"


class Options:
    """The command line of one command. An instance has the given values.

    The docstring of a subclass is the command's help, and its annotated attributes are the options. ``work`` names the
    function that receives the instance, as "module:function" in the verb's folder. It is imported when it is run.
    """

    as_json: Annotated[bool, typer.Option("--json", help="Write JSON lines to stdout, and nothing else.")] = False
    quiet: Annotated[bool, typer.Option("--quiet", "-q", help="Print only the result, warnings and errors.")] = False

    work = ""
    verbose = False  # a command that has details declares ``verbose: Verbose = False``

    def __init_subclass__(cls, work: str = "") -> None:
        cls.work = work and f"{cls.__module__.rpartition('.')[0]}.{work}"

    def __init__(self, **values: Any) -> None:
        vars(self).update(values)

    @classmethod
    def parameters(cls) -> list[Parameter]:
        """The options as typer reads them, in the order of the help: those of the base classes are last."""
        found: dict[str, Parameter] = {}
        for base in cls.__mro__:
            for name, annotation in get_annotations(base).items():
                default = getattr(cls, name, Parameter.empty)
                found.setdefault(name, Parameter(name, Parameter.KEYWORD_ONLY, default=default, annotation=annotation))
        return list(found.values())

    @cached_property
    def output(self) -> "Output":
        from threefold.cli.shared.output import Output

        return Output(self.as_json, self.quiet, verbose=self.verbose)


class SystemOptions(Options):
    """The options of a command that reads the settings."""

    config: Config = CONFIG
    system: System = None

    advises = True  # whether the command begins with warnings about risky settings

    @cached_property
    def settings(self) -> "Settings":
        """Read at the first use. Raises BadInput."""
        from threefold.cli.shared.common import settings

        return settings(self.config, self.output, advises=self.advises)


class ResidentOptions(SystemOptions):
    """The options of a server that runs for one system or for all."""

    all_systems: AllSystems = False
    metrics_listen: MetricsListen = None


class KeyOptions(SystemOptions):
    """The options of a command that can open the stores without the key file."""

    config: Config = CONFIG
    system: System = None
    passphrase_file: PassphraseFile = None
    share_file: ShareFile = None

    @cached_property
    def opener(self) -> "Opener | None":
        """The passphrase or shares for the wrapped key, if the options name them. Read once. Raises BadInput."""
        from threefold.cli.shared.common import opener_from

        return opener_from(self.passphrase_file, self.share_file)

    @asynccontextmanager
    async def open(self, verb: str, *, two_suffice: bool = False) -> AsyncIterator["Components"]:
        """Open the stores; prompts for the passphrase if necessary. `open_parts` explains the arguments."""
        from threefold.cli.shared.common import ask_opener, naming_stopped_stores
        from threefold.cli.shared.lost_settings import naming_other_systems
        from threefold.protect.components import open_parts

        with naming_stopped_stores(self.settings):
            opening = open_parts(self.settings, opener=self.opener, ask=ask_opener, verb=verb, two_suffice=two_suffice)
            async with naming_other_systems(self.settings), opening as parts:
                yield parts


class AsOfOptions(KeyOptions):
    """The options of a command that can read the stores as they were at an earlier time."""

    as_of: AsOf = None

    @cached_property
    def settings(self) -> "Settings":
        """Read at the first use, with the time of the option. Raises BadInput."""
        from threefold.cli.shared.attack_warning import as_of_time

        if self.as_of is None:
            return super().settings
        moment = as_of_time(self.as_of)  # first, because the base class caches its result under the same name
        found = super().settings
        return found.model_copy(update={"system": found.system.model_copy(update={"as_of": moment})})
