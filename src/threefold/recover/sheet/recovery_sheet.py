"""Collects what the recovery sheet says, and writes it into the folder of the settings. Its parts are in sheet/.

The sheet is made from the addresses in the settings and from facts about the server. It has no secret.
"""

from __future__ import annotations

import asyncio
import os
import shlex
from contextlib import suppress
from dataclasses import replace
from datetime import datetime
from pathlib import Path
from typing import Final

from threefold.kernel import local_files
from threefold.kernel.disk.atomic_file import replace_file
from threefold.kernel.errors import BadInput, ThreefoldError
from threefold.kernel.installation import in_image
from threefold.postgres.binaries import find_binaries
from threefold.protect.components import Components, primary_of
from threefold.protect.reports.leader_beacon import read_leader
from threefold.protect.reports.store_memory import recall, survival_of
from threefold.recover.sheet.machine_steps import compose_up, needs_of, port_of
from threefold.recover.sheet.page import Sheet, title_of, to_html
from threefold.recover.sheet.printed import file_sets, read_printed, record_printed
from threefold.recover.sheet.reaching_stores import (
    argument_of,
    certificate_file,
    certificate_needs,
    described,
    disk_of,
    stores_on_sheet,
)
from threefold.recover.sheet.release import release_steps
from threefold.recover.sheet.server_facts import TIMEOUT_S, ServerFacts, read_server, with_databases
from threefold.settings.deployment_reader import ownership_of
from threefold.settings.sections.sections import Settings
from threefold.settings.stored_settings import read_newest
from threefold.storage.vault.chunk_store import Vault
from threefold.storage.vault.server_record import ServerRecord

SHEET: Final = Path(local_files.RECOVERY_SHEET)
_COMPOSE_RUN: Final = "docker compose run --rm --no-deps"
_CONTINUED: Final = " \\\n  "


async def facts_of_primary(dsn: str) -> ServerFacts | None:
    """Ask the primary. None if it does not answer. If its databases take too long, their needs are left out."""
    facts = None
    with suppress(ThreefoldError, TimeoutError):
        facts = await read_server(dsn)
        async with asyncio.timeout(TIMEOUT_S):
            facts = await with_databases(facts, dsn)
    return facts


def facts_of_new_database() -> ServerFacts:
    """Return the version with which `threefold up` will create a database of its own."""
    with suppress(ThreefoldError):
        return ServerFacts(find_binaries().major)
    return ServerFacts()


async def facts_of_snapshot(vault: Vault, superuser: str) -> ServerFacts:
    """Read the newest snapshot's record. Without one, the facts say that the version is unknown."""
    with suppress(ThreefoldError):
        for summary in (await vault.catalogue()).summaries[-1:]:
            record = (await vault.any_revision(summary.id)).server or ServerRecord()
            return ServerFacts.of(record, summary.major, superuser)
    return ServerFacts(superuser=superuser or "postgres")


async def facts_of_system(parts: Components) -> ServerFacts:
    """Collect the facts about the server, and what the leader has found out about the stores."""
    facts = await _facts_of_server(parts)
    with suppress(ThreefoldError):
        if leader := await read_leader(parts.stores, parts.keyring):
            return replace(facts, keeping=leader.keeping)
    return facts


async def _facts_of_server(parts: Components) -> ServerFacts:
    """Ask the primary, or else the stores."""
    with suppress(ThreefoldError):
        if facts := await facts_of_primary(primary_of(parts.settings).dsn):
            return facts
    return await facts_of_stores(parts)


async def facts_of_stores(parts: Components) -> ServerFacts:
    """Collect the facts about the server from the stores alone."""
    stored = (await read_newest(parts.stores, parts.keyring, parts.settings.system.name)).settings
    return await facts_of_snapshot(Vault(parts.stores, parts.keyring, parts.clock), stored.superuser if stored else "")


def sheet_of(settings: Settings, facts: ServerFacts, now: datetime) -> Sheet:
    """Put the sheet together from the settings and the facts about PostgreSQL."""
    survival = survival_of(settings, facts.keeping or recall(settings).keeping)
    return Sheet(
        system=settings.system.name,
        date=f"{now:%Y-%m-%d}",
        stores=tuple(described(settings, store) for store in stores_on_sheet(settings)),
        files=file_sets(settings),
        needs=(*needs_of(settings, facts), *certificate_needs(settings)),
        commands=(
            _first_command(settings),
            *map(_on_two_lines, later_commands(settings, "dr", facts)),
        ),
        has_locks=bool(settings.locked_stores),
        postgresql=facts.major or None,
        release=release_steps(settings, facts),
        desk=settings.desk.url or "",
        attack=survival.text if survival else "",
        survives_attack=survival.survives if survival else None,
        has_servers=any(store.kind.has_keeper for store in settings.store),
        file="" if in_image() else local_files.recovery_file(settings.system.name),
    )


def _on_two_lines(command: str) -> str:
    """Break the command of `recover`, which the printer would break inside an option."""
    option = "--into" if in_image() else "--start"
    return command.replace(f" {option} ", f"{_CONTINUED}{option} ")


def _first_command(settings: Settings) -> str:
    """Return `init --from-stores` with the stores. A container sees a certificate only through a volume."""
    volumes = []
    options = [f"--from-stores --name {settings.system.name}"]
    for store in stores_on_sheet(settings):
        file = certificate_file(store)
        if file and in_image():
            file = f"/{file}"
            volumes.append(f'--volume "$PWD{file}:{file}"')
        options.append(f"--store {shlex.quote(argument_of(settings, store, file))}")
    if desk := settings.crm.public_url if settings.desk.here and settings.crm else settings.desk.url:
        options.append(f"--desk {shlex.quote(desk)}")
    if not in_image():
        return f"threefold init dr {_CONTINUED.join(options)}"
    return _CONTINUED.join(
        [_COMPOSE_RUN, *volumes, f"threefold-recover init /etc/threefold {_CONTINUED.join(options)}"]
    )


def later_commands(settings: Settings, folder: str, facts: ServerFacts, *options: str) -> list[str]:
    """The commands that follow `init --from-stores` for this folder. ``options``: further ones of `recover`."""
    has_only_disks = all(disk_of(settings, each) for each in settings.store)
    if ownership_of(settings).is_declared and (has_only_disks or settings.desk.here):
        return [shlex.join(["threefold", "up", folder, "--recover"])]
    if in_image():
        recover = ["recover", "--into", facts.folder_in_container, "--production", "--for-other-machine", *options]
        return [f"{_COMPOSE_RUN} threefold-recover {shlex.join(recover)}", compose_up(settings)]
    port = port_of(settings)
    if facts.listens_everywhere:  # otherwise an application on another host stays locked out
        options = ("--set", "listen_addresses=*", *options)
    place = ["--config", f"{folder}/{local_files.SETTINGS}", "--into", str(default_data_folder(settings))]
    return [
        shlex.join(["threefold", "recover", *place, "--start", "--port", port, "--production", *options]),
        shlex.join(["threefold", "up", folder, "--admin", facts.superuser, "--service"]),
    ]


def default_data_folder(settings: Settings) -> Path:
    """Return where a recovery on a new machine puts the database."""
    return Path("/var/lib/postgresql", settings.system.name)


def has_sheet(settings: Settings) -> bool:
    """Whether the folder has the sheet of this system. Several systems can share a folder."""
    with suppress(OSError, UnicodeDecodeError):
        return f">{title_of(settings.system.name)}<" in settings.path(SHEET).read_text(encoding="utf-8")
    return False


def write_sheet(settings: Settings, facts: ServerFacts, now: datetime, to: Path | None = None) -> Path:
    """Write the sheet for the user to print, by default beside the settings, and return its path. Raises BadInput."""
    file = write_page(settings, facts, now, to or settings.path(SHEET))
    with suppress(OSError):  # ``to`` is also for a user who may not write the folder
        record_printed(settings, facts)
    return file


def refresh_sheet(settings: Settings, facts: ServerFacts, now: datetime) -> Path:
    """Bring the file up to date, and keep the record of the printed sheet. Returns its path. Raises BadInput."""
    if read_printed(settings) is None:
        return write_sheet(settings, facts, now)
    return write_page(settings, facts, now, settings.path(SHEET))


def write_page(settings: Settings, facts: ServerFacts, now: datetime, file: Path) -> Path:
    try:
        page = to_html(sheet_of(settings, facts, now))
        replace_file(file, page, mode=None, durable=False, draft_name=f".{file.name}.{os.getpid()}")
    except OSError as error:
        raise BadInput(
            f"cannot write {file}: {(error.strerror or 'unknown reason').lower()}",
            hint="choose another place: threefold keys sheet --to FILE",
        ) from None
    return file
