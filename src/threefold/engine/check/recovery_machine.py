"""The findings of `threefold check` about a recovery on another machine: what it needs, and whether this one has it."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from typing import Final

from threefold.engine.check.rules import Level, PreflightFinding
from threefold.engine.recover.machine.check import MachineCheck
from threefold.engine.recover.machine.needs import extensions_in_use, machine_needs, preloaded_libraries
from threefold.engine.recover.machine.requirements import database_names
from threefold.engine.snapshot.server_record import record_server
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.progress import NoProgress
from threefold.postgres.binaries import Binaries
from threefold.storage.vault.server_record import ServerRecord

_THIS_MACHINE: Final = "programs for recovery"
_REBUILDS: Final = (
    "a recovery here takes longer, because it runs REINDEX; a standby here can miss rows",
    "use the primary's system or image",
)
_REBUILDS_IN_IMAGE: Final = (
    "a drill runs REINDEX on its copy",
    "recover with --for-other-machine, and run the folder with the primary's image",
)


async def check_machines(dsn: str, major: int, find_binaries: Callable[[int], Binaries]) -> list[PreflightFinding]:
    """Report what a recovery of this primary needs of a machine, and whether this machine has it.

    All findings are warnings at most: commits are protected whatever this machine lacks.
    """
    try:
        record = await record_server(dsn)
    except ThreefoldError:  # other findings say why
        return await _of_this_machine(ServerRecord(), major, find_binaries)
    return [*of_record(record, major), *await _of_this_machine(record, major, find_binaries)]


def of_record(record: ServerRecord, major: int) -> Iterator[PreflightFinding]:
    """Report the collations and extensions that the databases use, and what a recovery machine needs. Pure."""
    for name, provider in (("C library collations", "c"), ("ICU collations", "i")):
        used = [each for each in record.collations if each.provider == provider]
        if outdated := [each for each in used if each.version not in {"", each.actual}]:
            detail = (
                f"indexes were built with version {outdated[0].version} of {outdated[0].locale}, and the primary now "
                f"has {outdated[0].actual or 'another library'}: they may miss rows already"
            )
            remedy = "-- in each database that PostgreSQL warns of: REINDEX DATABASE, then REFRESH COLLATION VERSION"
            yield PreflightFinding(name, Level.WARNING, detail, remedy)
        elif used:
            locales = ", ".join(sorted({each.locale for each in used}))
            detail = f"{locales}: a recovery runs REINDEX for their indexes on a machine that sorts differently"
            yield PreflightFinding(name, Level.FINE, detail)
    if modules := sorted({*extensions_in_use(record), *preloaded_libraries(record)}):
        yield PreflightFinding("extensions and libraries", Level.FINE, ", ".join(modules))
    needs = "; ".join(each.what for each in machine_needs(record, major))
    if unread := [each.name for each in record.databases if each.extensions is None]:
        needs += f"; and what is inside {database_names(unread)}, which {record.role} cannot read"
    yield PreflightFinding("a recovery machine needs", Level.FINE, needs)


async def _of_this_machine(
    record: ServerRecord, major: int, find_binaries: Callable[[int], Binaries]
) -> list[PreflightFinding]:
    """Check whether this machine has the programs and libraries for a recovery, and sorts like the primary."""
    try:
        binaries = find_binaries(major)
        check = MachineCheck(binaries, NoProgress(), records=[record])
        lacks = await check.lacks(record)
    except ThreefoldError as error:
        return [PreflightFinding(_THIS_MACHINE, Level.WARNING, error.message, error.hint)]
    rebuilds, remedy = _REBUILDS_IN_IMAGE if "THREEFOLD_IMAGE" in os.environ else _REBUILDS
    return [
        PreflightFinding(_THIS_MACHINE, Level.FINE, f"PostgreSQL {binaries.version} in {binaries.bin_dir}"),
        *(
            PreflightFinding("recovery here", Level.WARNING, f"this machine lacks {each.what}", each.command)
            for each in lacks
        ),
        *(
            PreflightFinding("recovery here", Level.WARNING, f"{each}: {rebuilds}", remedy)
            for each in await check.differences()
        ),
    ]
