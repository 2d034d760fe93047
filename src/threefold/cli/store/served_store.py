"""Starts the storage server of a new store that is a folder, and stops that of a replaced one.

A running `threefold up` gets a request. With services, the store gets or loses a unit, and no other unit changes.
"""

from __future__ import annotations

import asyncio
import os
import sys
from pathlib import Path

from threefold.cli.shared.output import Output
from threefold.host.init.create import BUCKET
from threefold.host.process_table import ProcessRole
from threefold.host.systemd.account import check_access, find_account
from threefold.host.systemd.install import remove_units
from threefold.host.systemd.sudo import become_root, command_as_root, is_in_foreground
from threefold.host.systemd.system_services import system_services
from threefold.host.systemd.system_settings import read_folder
from threefold.host.systemd.systemctl import systemctl
from threefold.host.systemd.unit_folder import SYSTEM_UNITS, InstalledUnit, units_of, write_unit
from threefold.host.systemd.units import Runtime, service_name, unit_files, variables_of
from threefold.host.up.store_request import request_store
from threefold.host.up.supervised_child import accepts_connections
from threefold.host.up.up_lock import is_free
from threefold.kernel import local_files
from threefold.kernel.clock import SystemClock
from threefold.kernel.disk.atomic_file import Owner
from threefold.kernel.errors import BadInput
from threefold.kernel.installation import lasting_python
from threefold.settings.deployment import RESTART_UP, Runner
from threefold.settings.deployment_reader import deployment_of
from threefold.settings.home import Home
from threefold.settings.sections.store_section import Store
from threefold.storage.server.server_process import create_bucket


def refuse_unless_possible(home: Home, *, is_folder: bool) -> None:
    """Raise BadInput if this system cannot have the new store, which is a folder or else a URL."""
    deployment = deployment_of(home.settings)
    if home.owns_primary and not home.settings.desk.here and not is_folder:
        raise BadInput(
            "a folder with its own database has its own stores",
            hint="name a folder; for stores elsewhere, see docs/howto/run-the-crm.md#for-a-team",
        )
    is_served = (
        deployment.runner is Runner.UP or deployment.services_replace_up or deployment.up_protects_existing_database
    )
    if is_folder and not (is_served and deployment.has_own_folder and not deployment.is_system_of_host):
        raise BadInput(
            "a folder can become a store only while `threefold up DIR` runs, or the services that replace it",
            hint="give the URL of a storage server on that folder: docs/howto/stores/own.md",
        )


def require_root_for_units(home: Home) -> None:
    """Continue as root if services run the folder's stores. Raises BadInput."""
    if os.geteuid() != 0 and _protecting_unit(home):
        if not is_in_foreground():  # sudo would drop the variables with the new key
            raise BadInput("only root can change the services", hint=f"run: {command_as_root(sys.argv[1:])}")
        become_root()


async def start_serving(home: Home, store: Store, owner: Owner | None, output: Output) -> None:
    """Create the bucket of a store that has never voted, and start its server, unless that runs. Raises BadInput."""
    address = home.address(store)
    if accepts_connections(address)() and home.has_storage(store.name):
        return
    home.link_stores()
    disk = home.disk(store)
    try:
        disk.parent.mkdir(parents=True, exist_ok=True)
        disk.mkdir(mode=0o700, exist_ok=True)
        await asyncio.to_thread(create_bucket, disk, BUCKET)
        if owner and os.geteuid() == 0:
            for path in (home.folder / local_files.STORAGE, disk, *disk.rglob("*")):
                os.chown(path, *owner, follow_symlinks=False)
    except OSError as error:
        raise BadInput(f"cannot create a store in {disk}: {error.strerror}", hint="name another folder") from None
    if unit := _protecting_unit(home):
        _install_unit(home, store.name, unit)
    else:
        await _ask_up(home, store.name, address, output)


async def stop_serving(home: Home, name: str, output: Output) -> None:
    """Stop the storage server of a store that has left, if it has one. Its data stays."""
    unit = f"{service_name(ProcessRole.STORES, home.settings.system.name, name)}.service"
    if any(each.name == unit for each in units_of(home.folder)):
        remove_units([unit])
    elif home.pid_file(name).exists():
        await _ask_up(home, name, "", output)


async def _ask_up(home: Home, name: str, address: str, output: Output) -> None:
    if not is_free(home.folder) and not await request_store(home, name, address, SystemClock()):
        output.warn(f"the server of {name} was not {'started' if address else 'stopped'}: {RESTART_UP}")


def _protecting_unit(home: Home) -> InstalledUnit | None:
    return next((each for each in units_of(home.folder) if each.role is ProcessRole.PROTECT), None)


def _install_unit(home: Home, name: str, model: InstalledUnit) -> None:
    """Start the store's service with the user, the state folder and the log format of the ``model``."""
    variables = variables_of(model.text)
    runtime = Runtime(lasting_python(), model.user, Path(variables["TMPDIR"]).parent, variables["THREEFOLD_LOG"])
    services = system_services(read_folder(home.folder), [ProcessRole.STORES], None)
    (service,) = (each for each in services if each.arguments[0] == name)
    if account := find_account(runtime.user):
        check_access([service], runtime, account)
    for file, text in unit_files(service, runtime).items():
        write_unit(SYSTEM_UNITS / file, text)
    systemctl("enable", service.enabled_unit)
    systemctl("restart", "--no-block", service.enabled_unit)
