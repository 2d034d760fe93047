"""`threefold recover --files-later`: its checks, and what it reads while the database is recovered."""

from __future__ import annotations

import asyncio
import shlex
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress
from pathlib import Path

from threefold.cli.recover.options import RecoverOptions
from threefold.kernel.errors import BadInput, ThreefoldError
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.protect.applications.known_applications import may_lack_files
from threefold.protect.files.later.outline import outline_of_large_set
from threefold.settings.components import Components
from threefold.settings.sections.sections import Settings
from threefold.storage.files.catalogue import Catalogue
from threefold.storage.files.set_stores import SetStores
from threefold.storage.stores.store import ObjectStore


def check_later(given: RecoverOptions) -> None:
    """Check that the other options allow --files-later. Raises BadInput."""
    if given.no_files or given.files_into:
        raise BadInput(
            "cannot use --files-later with --no-files or --files-into",
            hint="remove one of them: the application finds its files only at their original paths",
        )
    if not (given.start and given.production):
        raise BadInput(
            "cannot use --files-later without --start and --production",
            hint="add them: the application needs a running database that replaces the old one",
        )


def continuing_command(given: RecoverOptions, folder: Path) -> str:
    """The command that continues the files of this recovery. It has no option that could replace the database."""
    options = ["--config", str(given.config.absolute()), "--into", str(folder.absolute()), "--production"]
    chosen = {"--to": "" if given.to == "latest" else given.to, "--from": given.from_store, "--owners": given.owners}
    chosen["--snapshot"] = given.snapshot  # it chooses the part of the log that the database is compared with
    chosen["--passphrase-file"] = str(given.passphrase_file.absolute()) if given.passphrase_file else ""
    for name, value in chosen.items():
        if value:
            options += [name, str(value)]
    for file in given.share_file or ():
        options += ["--share-file", str(file.absolute())]
    return shlex.join(["threefold", "recover", *options])


@asynccontextmanager
async def reading_outlines(
    parts: Components, stores: Mapping[str, ObjectStore]
) -> AsyncIterator[dict[str, asyncio.Task[Catalogue | None]]]:
    """Read the outlines of the sets that may follow the application, while the database is recovered."""

    async def read(name: str) -> Catalogue | None:
        with suppress(ThreefoldError):  # the set is then restored first, which reports a lasting error
            return await outline_of_large_set(SetStores(stores, parts.keyring, parts.clock, name))
        return None

    tasks = {name: asyncio.create_task(read(name)) for name in sets_that_may_follow(parts.settings)}
    try:
        yield tasks
    finally:
        await cancel_and_wait(*tasks.values())
        for task in tasks.values():
            if not task.cancelled() and not task.exception() and (outline := task.result()):
                outline.close()


def sets_that_may_follow(settings: Settings) -> list[str]:
    """The folders in the settings, except those that a preset of `threefold init` names as keys."""
    return [each.name for each in settings.files if not each.is_bucket and not may_lack_files([each.name])]
