"""Options that several verbs share, and the five options of every verb that opens the stores."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from dataclasses import dataclass
from functools import wraps
from pathlib import Path
from typing import Annotated, Any, Concatenate

import typer

from threefold.assembly.settings.sections import Settings
from threefold.cli.shared import common
from threefold.cli.shared.find_settings import home_folder, settings_file
from threefold.cli.shared.output import Output
from threefold.kernel.wrapped_keys import Opener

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
# The parameter must be named ``all_systems``: the callback of ``--config`` reads it.
AllSystems = Annotated[bool, typer.Option("--all", help="All systems in /etc/threefold.", is_eager=True)]
Json = Annotated[bool, typer.Option("--json", help="Write JSON lines to stdout, and nothing else.")]
Quiet = Annotated[bool, typer.Option("--quiet", "-q", help="Print only the result, warnings and errors.")]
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
Reason = Annotated[str, typer.Option(help="The reason, which is recorded in the journal.", metavar="TEXT")]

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

CONFIG = Path("threefold.toml")
CURRENT_FOLDER = Path()


@dataclass(frozen=True, slots=True)
class KeyOptions:
    """The values of the five options. Files are read only when a method needs them."""

    output: Output
    config: Path
    passphrase_file: Path | None
    share_files: list[Path] | None

    def settings(self) -> Settings:
        """Raises BadInput."""
        return common.settings(self.config, self.output)

    def settings_for_disaster(self, *unused: str) -> Settings:
        """For the plan and the calls: an error in a section that they do not use is a warning. Raises BadInput."""
        return common.settings(self.config, self.output, ("alerts", "cost", "drill", "records", "retention", *unused))

    def opener(self) -> Opener | None:
        """The passphrase or shares for the wrapped key, if the options name them. Raises BadInput."""
        return common.opener_from(self.passphrase_file, self.share_files)


def _given(
    config: Config = CONFIG,
    passphrase_file: PassphraseFile = None,
    share_file: ShareFile = None,
    as_json: Json = False,
    quiet: Quiet = False,
) -> KeyOptions:
    return KeyOptions(Output(as_json, quiet), config, passphrase_file, share_file)


_FIVE = inspect.signature(_given, eval_str=True).parameters


def opens_the_stores(verb: Callable[Concatenate[KeyOptions, ...], None]) -> Callable[..., None]:
    """Decorator: adds the five options to a verb, last in its ``--help``, and passes them as one `KeyOptions`."""

    @wraps(verb)
    def command(**options: Any) -> None:
        given = _given(**{name: options.pop(name) for name in _FIVE if name in options})
        verb(given, **options)

    _, *own = inspect.signature(verb, eval_str=True).parameters.values()
    command.__signature__ = inspect.Signature([*own, *_FIVE.values()])  # type: ignore[attr-defined]  # typer reads it
    return command
