"""The callbacks with which typer finds the settings for --config and for the argument DIR."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

import typer

from threefold.cli.shared.find_settings import find_settings, settings_of_services, system_file
from threefold.kernel import local_files
from threefold.kernel.errors import BadInput

# These do no harm if the user has meant another system, and is only in the wrong folder.
_WORK_ANYWHERE: Final = frozenset({"status", "check", "list", "drill run", "store status", "alerts test"})


def settings_file(context: typer.Context, option: typer.CallbackParam, value: Path) -> Path:
    """Callback of ``--config``. ``--system`` and ``--all`` override THREEFOLD_CONFIG."""
    if context.resilient_parsing:
        return value
    if context.params.get("from_stores"):  # it reads no settings of this machine
        if _source(context, option) == "COMMANDLINE" or context.params.get("system") is not None:
            raise BadInput(
                "--from-stores excludes --config and --system", hint="omit them: the stores have the settings"
            )
        return value
    if context.params.get("recovery_file"):
        if _source(context, option) == "COMMANDLINE" or context.params.get("system") is not None:
            raise BadInput("a recovery file excludes --config and --system", hint="omit them: it leads to the settings")
        return Path(local_files.SETTINGS)
    system, every = context.params.get("system"), context.params.get("all_systems")
    given = {"--config": _source(context, option) == "COMMANDLINE", "--system": system is not None, "--all": every}
    if len(named := [name for name, is_given in given.items() if is_given]) > 1:
        raise BadInput(f"{' and '.join(named)} exclude each other", hint="give only one of them")
    if system is not None:
        return system_file(system)
    return _default_settings(context) if _is_default(context, option) and not every else value


def _default_settings(context: typer.Context) -> Path:
    """Return the settings in or below the current folder, or else those that this installation's services run."""
    nearby = find_settings(Path())
    command = context.command_path.removeprefix(context.find_root().command_path).strip()
    if os.path.lexists(nearby) or command not in _WORK_ANYWHERE:
        return nearby
    served = settings_of_services()
    return served[0] if len(served) == 1 else nearby


def home_folder(context: typer.Context, argument: typer.CallbackParam, value: Path) -> Path:
    """Callback of the argument DIR, a folder that `threefold init` created."""
    if not _is_default(context, argument):
        return value
    named = os.environ.get("THREEFOLD_CONFIG")
    if named:
        return Path(named).parent
    try:
        return find_settings(value).parent
    except BadInput as error:
        raise BadInput(error.message, hint=f"name one of the folders: {context.command_path} DIR") from None


def _is_default(context: typer.Context, parameter: typer.CallbackParam) -> bool:
    return not context.resilient_parsing and _source(context, parameter) == "DEFAULT"


def _source(context: typer.Context, parameter: typer.CallbackParam) -> str:
    source = context.get_parameter_source(parameter.name or "")
    return source.name if source is not None else ""
