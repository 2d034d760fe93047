"""`threefold drill run --from-stores`: gives a drill the folder that a recovery from the sheet would have."""

from __future__ import annotations

import os
import re
import tempfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from threefold.cli.drill.options import DrillRunOptions
from threefold.cli.init.from_stores import FromStoresChoices, Made, held_lines, make_folder, reaching_stores, with_file
from threefold.cli.init.prompts import dialogue_of_process
from threefold.kernel.errors import Unavailable
from threefold.kernel.majority import QUORUM
from threefold.settings.sections.sections import Settings
from threefold.settings.sections.toml_tables import dotted

_MEMORY = "/dev/shm"  # noqa: S108 - only the parent of a private folder
_SETTING = re.compile(r"THREEFOLD_(\w+__\w+|CONFIG|STORE|FILES)", re.IGNORECASE)


@asynccontextmanager
async def folder_from_stores(given: DrillRunOptions) -> AsyncIterator[tuple[Settings, str]]:
    """Make a temporary folder, and yield its settings and the report's sentence about them. Raises ThreefoldError.

    The folder has the key file, so it is in memory where possible.
    """
    for name in [each for each in os.environ if _SETTING.fullmatch(each)]:
        del os.environ[name]  # these are settings of this machine too
    dialogue = dialogue_of_process()
    request = FromStoresChoices(given.name, given.opener, given.trust_settings, for_drill=True)
    request = with_file(request, given.recovery_file, dialogue)
    place = _MEMORY if os.access(_MEMORY, os.W_OK) else None
    with tempfile.TemporaryDirectory(prefix="threefold-sheet-", dir=place) as temporary:
        async with reaching_stores(given.store or [], request, dialogue) as stores:
            made = await make_folder(Path(temporary, "dr"), stores, request, dialogue, given.output)
            if sum(each.answers for each in made.members) < QUORUM:
                raise Unavailable(
                    "a drill needs two stores, and only one was read",
                    hint="check the address and the key of each store, or give another with --store",
                )
            if held := [each for each in made.held if each.concerns_drill]:
                given.output.note("\n".join(held_lines(held, "Not used in this drill (see --trust-settings):")))
            given.output.note("afterwards, `threefold drill list --fetch` copies the report into the system's folder")
            drill = made.settings.drill.model_copy(update={"reports": Path.cwd() / "drills", "work_dir": None})
            yield made.settings.model_copy(update={"drill": drill}), _origin(made, "file" if request.file else "sheet")


def _origin(made: Made, kept: str) -> str:
    stored, names = made.reading.settings, " and ".join(each.name for each in made.members if each.answers)
    source = f"version {stored.number} of the stored settings" if stored.number else "settings made from the log"
    unused = [dotted(path) for each in made.held if each.concerns_drill for path in each.paths]
    return (
        f"the recovery {kept}: the stores {names}, the passphrase or its shares, and {source}. No settings or key file "
        "of this machine were used." + (f" Switched off: {', '.join(unused)}." if unused else "")
    )
