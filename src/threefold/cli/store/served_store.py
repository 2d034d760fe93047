"""Prepares a new store that is a folder. Its storage server starts with the next start of Threefold."""

from __future__ import annotations

import os

from threefold.host.init.create import BUCKET
from threefold.kernel import local_files
from threefold.kernel.disk.atomic_file import Owner
from threefold.kernel.errors import BadInput
from threefold.kernel.output.remedy import Command, Remedy
from threefold.settings.deployment import Runner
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


def create_folder(home: Home, store: Store, owner: Owner | None) -> None:
    """Create the bucket of a store that has never voted, unless it exists. Raises BadInput."""
    home.link_stores()
    disk = home.disk(store)
    try:
        disk.parent.mkdir(parents=True, exist_ok=True)
        disk.mkdir(mode=0o700, exist_ok=True)
        create_bucket(disk, BUCKET)
        if owner and os.geteuid() == 0:
            for path in (home.folder / local_files.STORAGE, disk, *disk.rglob("*")):
                os.chown(path, *owner, follow_symlinks=False)
    except OSError as error:
        raise BadInput(f"cannot create a store in {disk}: {error.strerror}", hint="name another folder") from None


def serving_advice(home: Home) -> str:
    """Say in a clause how the storage servers come to match the folders in the settings."""
    deployment = deployment_of(home.settings)
    if deployment.services_replace_up:
        return Remedy("run ", Command("service install", str(home.folder)).quoted)
    return deployment.restart_advice()
