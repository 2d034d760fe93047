"""Finds the settings file: of the system that ``--system`` names, of all systems, or threefold.toml nearby."""

from __future__ import annotations

import difflib
import os
import shlex
from pathlib import Path
from typing import Final

from threefold.kernel import local_files
from threefold.kernel.errors import BadInput
from threefold.kernel.installation import systems_folder

_LISTED_NAMES: Final = 8


def system_files() -> dict[str, Path]:
    """The settings file of each system, by name, sorted. Raises BadInput if the folder exists but cannot be read."""
    folder = systems_folder()
    try:
        files = [each for each in folder.iterdir() if each.suffix == ".toml" and not each.name.startswith(".")]
    except FileNotFoundError:
        return {}
    except OSError as error:
        raise BadInput(
            f"cannot read {folder}: {error.strerror}", hint="run the command as the user of the services, or as root"
        ) from None
    return dict(sorted((each.stem, each) for each in files))


def all_systems(*, with_crm_only: bool = False) -> dict[str, Path]:
    """Return the settings file of each system on this host, by name, for ``--all``.

    ``with_crm_only`` adds the files that describe only a CRM, and so nothing to protect. Raises BadInput if there is no
    system, or if a variable would make them all one.
    """
    from threefold.settings.sections.system_files import is_valid_crm_only  # noqa: PLC0415 - only with --all

    files = {name: file for name, file in system_files().items() if with_crm_only or not is_valid_crm_only(file)}
    if not files:
        raise BadInput(
            f"{systems_folder()} has no system",
            hint=_or_lost("put each system's settings there as NAME.toml, or set THREEFOLD_SYSTEMS_DIR"),
        )
    for variable in os.environ:
        if variable.upper() in {"THREEFOLD_SYSTEM__NAME", "THREEFOLD_SYSTEM__DSN"}:
            raise BadInput(f"{variable} would apply to every system", hint=f"for --all: unset {variable}")
    return files


def system_file(name: str) -> Path:
    """The settings file of one system. Raises BadInput."""
    files = system_files()
    found = files.get(name) or files.get(name.removesuffix(".toml"))
    if found is not None:
        return found
    near = difflib.get_close_matches(name.lower(), files, n=1)
    hint = f"did you mean {near[0]}?" if near else f"its systems: {_some_of(list(files))}"
    raise BadInput(
        f"{systems_folder()} has no system {name!r}",
        hint=hint if files else _or_lost("put its settings there as NAME.toml, or set THREEFOLD_SYSTEMS_DIR"),
    )


def refuse_if_system_not_named(file: Path) -> None:
    """Ask for an option, by raising BadInput, if the default settings file is missing on a host with systems."""
    if file != Path(local_files.SETTINGS) or file.exists():
        return
    if served := settings_of_services():
        options = " or ".join(f"--config {shlex.quote(str(each))}" for each in served)
        raise BadInput(f"{file} not found", hint=f"for what this machine's services protect, add {options}")
    try:
        names = list(system_files())
    except BadInput:
        return
    if names:
        hint = f"add --system NAME; the systems of this host: {_some_of(names)}"
        raise BadInput(f"{file} not found", hint=_or_lost(hint))


def settings_of_services() -> list[Path]:
    """List the settings of the folders that this installation's services run."""
    from threefold.host.systemd.unit_folder import served_settings  # noqa: PLC0415 - rarely needed

    return served_settings()


def _or_lost(hint: str) -> str:
    """Add the way back for a user whose settings are lost."""
    from threefold.settings.sections import IF_LOST  # noqa: PLC0415 - the help does not need it

    return f"{hint}; {IF_LOST}"


def _some_of(names: list[str]) -> str:
    more = len(names) - _LISTED_NAMES
    return ", ".join(names[:_LISTED_NAMES]) + (f" and {more} more" if more > 0 else "")


def find_settings(folder: Path) -> Path:
    """Return the path of ``threefold.toml`` in ``folder``, else of the only one in a folder below it.

    If there is none, returns the path in ``folder``, and reading it raises an error with a hint. Raises BadInput if
    there are several. A folder with stolen keys gives way to its successor.
    """
    own = folder / local_files.SETTINGS
    if os.path.lexists(own):
        return own
    found = sorted(each for each in folder.glob(f"*/{local_files.SETTINGS}") if not each.parent.name.startswith("."))
    found = [each for each in found if not os.path.lexists(each.with_name(local_files.ATTACKED))] or found
    if len(found) > 1:
        names = ", ".join(str(each) for each in found)
        raise BadInput(
            f"{len(found)} folders have settings: {names}",
            hint=f"name one: --config {shlex.quote(str(found[0]))}, or set THREEFOLD_CONFIG",
        )
    return found[0] if found else own
