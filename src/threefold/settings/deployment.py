"""Decides how a system is run on this machine, and which commands therefore start and restart it. Pure.

deployment_reader.py collects the facts. Whether the process runs in Threefold's image is a separate question, because
`threefold up` and `threefold protect` can both run there; kernel/installation.py answers it.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import Enum, auto
from pathlib import Path
from typing import Final

from threefold.kernel import local_files
from threefold.kernel.output.remedy import Command, Remedy

RESTART_UP: Final = "stop `threefold up` and start it again"
SHARED_UNIT: Final = "threefold-protect-all"  # the DRaaS server of all systems of a host


class Runner(Enum):
    """What starts a system's DRaaS server."""

    SERVICES = auto()  # systemd, at boot
    UP = auto()  # a person or a container runs `threefold up`
    BY_HAND = auto()  # a person, a container or a unit of the administrator runs `threefold protect`


@dataclass(frozen=True, slots=True)
class Ownership:
    """What shows whether the database belongs to the folder, as that of the included CRM does."""

    # [system] data_dir names primary/, as `init` writes it without --database. A new machine learns only this from the
    # stored settings, so the recovery sheet and the stored secrets depend on it alone.
    is_declared: bool = False
    has_folder: bool = False  # primary/ exists
    has_password: bool = False  # the folder has the superuser's password, which `init` writes only without --database

    @property
    def owns_primary(self) -> bool:
        """Whether `threefold up` creates and runs the database. False: Threefold protects an existing one.

        primary/ alone does not count, because an existing database can be recovered into a folder of that name.
        """
        return self.is_declared or (self.has_folder and self.has_password)


@dataclass(frozen=True, slots=True)
class Deployment:
    """How one system is run on this machine."""

    system: str
    folder: Path
    ownership: Ownership = Ownership()
    units: Mapping[str, str] = field(default_factory=dict)  # those that start at boot, by their roles
    settings_file: Path | None = None  # NAME.toml, else threefold.toml; None if the folder has neither
    has_folder_settings: bool = False  # the folder has a threefold.toml, which is the file that `up` reads
    is_system_of_host: bool = False  # the host's folder of systems has its settings, so commands know it by its name
    has_key_of_init: bool = False  # the settings name the master key at the place where `init` writes it
    up_has_started: bool = False  # `up` has run here, if only for the stores
    up_has_protected: bool = False  # `up` has come as far as its regular jobs

    @property
    def runner(self) -> Runner:
        """Say what starts the DRaaS server. Services come first, because they replace an `up` that has run before."""
        if self.units.keys() & {"protect", "up"}:
            return Runner.SERVICES
        return Runner.UP if self.up_has_started else Runner.BY_HAND

    @property
    def services_replace_up(self) -> bool:
        """Whether each server has a service of its own. For a folder with its own primary, one service runs `up`."""
        return self.runner is Runner.SERVICES and "up" not in self.units

    @property
    def has_own_folder(self) -> bool:
        """Whether the commands that take a folder, such as `up` and `down`, mean this system."""
        return self.settings_file is not None and self.settings_file.name == local_files.SETTINGS

    @property
    def up_command(self) -> str:
        """The command that starts `threefold up` again, or "" if that has never run this system."""
        return Command("up", self.folder) if self.has_own_folder and self.up_has_started else ""

    @property
    def up_protects_existing_database(self) -> bool:
        """Whether `threefold up` is the way to protect the database, which it does not run itself.

        That holds for a folder of `init --database` or `init --from-stores`, also before its first `up`. Settings that
        were written by hand count only after `up` has protected their database.
        """
        is_meant_for_up = self.has_key_of_init or self.up_has_protected
        return is_meant_for_up and self.has_folder_settings and not self.ownership.owns_primary

    @property
    def service_restart(self) -> Command:
        """The command that restarts the services of a system that has some."""
        if self.units.get("protect") == SHARED_UNIT:
            return Command("service restart", "--all")
        has_only_a_name = self.is_system_of_host and not self.has_folder_settings
        target = self.system if has_only_a_name else str(self.folder)
        return Command("service restart", target)

    def restart_advice(self, verb: str = "protect") -> str:
        """Say in a clause how the running `threefold VERB` gets changed settings."""
        if self.runner is Runner.SERVICES:
            return Remedy("run ", self.service_restart.quoted)
        if self.runner is Runner.UP and verb not in {"sentinel", "standby"}:
            return RESTART_UP
        return f"restart `threefold {verb}`"
