"""Reads a system's settings as its services will: with the variables of NAME.env instead of this shell's."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from threefold.kernel import local_files
from threefold.kernel.disk.variables_file import LOADED_FILE, read_variables, usable_variables
from threefold.kernel.errors import BadInput, ThreefoldError
from threefold.kernel.store_kinds import kind_of
from threefold.settings.master_keys import PASSPHRASE, SHARE_FILES
from threefold.settings.sections.sections import CrmSettings, Settings, load, load_crm
from threefold.settings.sections.system_files import is_crm_only, load_system

VARIABLES_FILE: Final = "THREEFOLD_VARIABLES_FILE"


@dataclass(frozen=True, slots=True)
class SystemSettings:
    """The settings and environment variables of a system for which services are installed.

    ``in_folder`` says that the services run the folder of `threefold init` where it is, and not NAME.toml of this host.
    """

    name: str
    file: Path
    settings: Settings | CrmSettings
    variables: Mapping[str, str] = field(repr=False)
    in_folder: bool = False

    @property
    def environment_file(self) -> Path:
        return self.file.with_suffix(local_files.VARIABLES_SUFFIX)

    def needed_files(self, sections: Iterable[str]) -> tuple[Path, ...]:
        """The files that these sections refer to. Raises BadInput if they refer to a variable that is not set."""
        tables = self.settings.model_dump(include=set(sections))
        if {PASSPHRASE, SHARE_FILES} & self.variables.keys():  # they replace the key file
            tables.get("keys", {}).pop("master", None)
        references = sorted(set(_references(tables)))
        if unset := [name for kind, name in references if kind == "env" and name not in self.variables]:
            raise BadInput(
                f"{self.file} refers to variables that its services do not have: {', '.join(unset)}",
                hint=f"write lines like {unset[0]}='...' into {self.environment_file}, with mode 600",
            )
        return self.file, *(self.path(Path(name)) for kind, name in references if kind == "file")

    def referenced_variables(self) -> set[str]:
        """Return the names of all variables that the settings refer to with env:."""
        return {name for kind, name in _references(self.settings.model_dump()) if kind == "env"}

    def identity_variables(self) -> dict[str, frozenset[str]]:
        """Return for each store or bucket without a key in the settings the variables that can give it one."""
        if not isinstance(self.settings, Settings):
            return {}
        urls = {each.name: each.url for each in self.settings.store if not each.secret}
        urls |= {each.name: each.path for each in self.settings.files if each.is_bucket and not each.secret_access_key}
        return {name: kind_of(url).identity_variables for name, url in urls.items()}

    def path(self, path: Path) -> Path:
        """The absolute form of a path in the settings. Raises BadInput."""
        if str(path).startswith("~"):
            raise BadInput(
                f"{self.file}: {path} depends on the user who reads the settings", hint="write the absolute path"
            )
        joined = self.settings.path(path)
        return joined.resolve() if ".." in joined.parts else joined  # systemd refuses ".."


def read_system(name: str, file: Path) -> SystemSettings:
    """Load a system's settings with the variables of NAME.env, as its services will see them.

    Raises BadInput, and Refused if others can read NAME.env.
    """
    variables = read_variables(file.with_suffix(local_files.VARIABLES_SUFFIX), for_systemd=True)
    with _overrides(variables):
        settings = load_crm(file) if is_crm_only(file) else load_system(name, file)
    return SystemSettings(name, file.absolute(), settings, variables)


def read_folder(folder: Path, more: Mapping[str, str] | None = None) -> SystemSettings:
    """Read the settings of a folder of `threefold init`, with the variables of threefold.env and ``more``.

    Raises BadInput.
    """
    file = folder.resolve() / local_files.SETTINGS
    variables = read_variables(file.with_suffix(local_files.VARIABLES_SUFFIX)) | dict(more or {})
    with _overrides(variables):
        settings = load(file)
    return SystemSettings(settings.system.name, file, settings, variables, in_folder=True)


def load_variables() -> None:
    """Add the variables of the file that the unit names to this process, as ``EnvironmentFile`` would.

    The units of a folder do not use that setting: its owner can write the file, and their restart steps run as root.
    """
    if file := os.environ.pop(VARIABLES_FILE, ""):
        os.environ[LOADED_FILE] = file
        try:
            os.environ.update(usable_variables(Path(file), _warn))
        except ThreefoldError as error:  # the guard, for one, may not need them
            sys.stderr.write(f"warning: {error.message}; starting without its variables\nhint: {error.hint}\n")


def _warn(error: BadInput) -> None:
    sys.stderr.write(f"warning: {error.message}\nhint: {error.hint}\n")


def check_shared_environment(systems: Sequence[SystemSettings]) -> None:
    """One process has one environment. Raises BadInput if a system would get the value of another."""
    first: dict[str, SystemSettings] = {}
    for system in systems:
        for name, value in system.variables.items():
            other = first.setdefault(name, system)
            if is_override(name):
                raise BadInput(
                    f"{name} in {system.environment_file} would apply to every system",
                    hint=f"move the setting into {system.file}",
                )
            if other.variables[name] != value:
                raise BadInput(
                    f"{name} has different values in {other.environment_file} and {system.environment_file}",
                    hint="all systems share one process: give the variables different names, or use file: references",
                )


def _references(value: Any, key: str = "") -> Iterator[tuple[str, str]]:
    if isinstance(value, dict):
        for name, each in value.items():
            yield from _references(each, name)
    elif isinstance(value, (tuple, list)):
        for each in value:
            yield from _references(each)
    elif isinstance(value, Path) and key.endswith("ca_file"):
        yield "file", str(value)
    elif isinstance(value, str) and value.startswith(("env:", "file:")):
        kind, _, name = value.partition(":")
        yield kind, name


def is_override(name: str) -> bool:
    """Decide whether the variable replaces a setting, as THREEFOLD_SYSTEM__MAX_WAIT does."""
    return name.upper().startswith("THREEFOLD_") and "__" in name


@contextmanager
def _overrides(variables: Mapping[str, str]) -> Iterator[None]:
    before = {name: os.environ.pop(name) for name in list(os.environ) if is_override(name)}
    wanted = {name: value for name, value in variables.items() if is_override(name)}
    os.environ.update(wanted)
    try:
        yield
    finally:
        for name in wanted:
            del os.environ[name]
        os.environ.update(before)
