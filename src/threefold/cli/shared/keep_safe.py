"""Writes the recovery file and the sheet for a command, and says how to fetch them and where to keep them."""

from __future__ import annotations

import os
import shlex
import socket
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from getpass import getuser
from pathlib import Path
from typing import Final

from rich.markup import escape

from threefold.cli.shared.output import Output
from threefold.kernel.clock import SystemClock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import NotFound, ThreefoldError
from threefold.kernel.installation import in_image
from threefold.kernel.output.words import together
from threefold.protect.components import Components
from threefold.recover.sheet.reaching_stores import disk_of, stores_on_sheet
from threefold.recover.sheet.recovery_file import write_recovery_file
from threefold.recover.sheet.recovery_sheet import facts_of_system, write_sheet
from threefold.recover.sheet.server_facts import ServerFacts
from threefold.settings.master_keys import keyring_from, wrapped_key_of
from threefold.settings.no_credentials import lacks_credentials
from threefold.settings.sections.sections import Settings
from threefold.storage.keys.wrapped import valid_wrapped_keys

_KEEP: Final = (
    "With the recovery file and the passphrase, one command recovers on a new machine. Keep the file and the printed "
    "recovery sheet [bold]away from this site[/], and the file [bold]apart from the passphrase[/]: together they open "
    "your data. To fetch the file and the sheet:"
)


@dataclass(frozen=True, slots=True)
class SheetAndFile:
    """What was written, and the ``lines`` that tell the user. ``file`` is None if that could not be written."""

    sheet: Path
    file: Path | None
    server: ServerFacts
    lines: list[str]


async def renew_sheet_and_file(
    parts: Components, config: Path, output: Output, *, sheet_to: Path | None = None
) -> SheetAndFile:
    """Write both for the system as it is now. Raises BadInput if the sheet cannot be written."""
    settings = parts.settings
    server = await facts_of_system(parts)
    sheet = write_sheet(settings, server, parts.clock.now(), sheet_to)
    wrapped = await valid_wrapped_keys(parts.stores, parts.keyring)
    file = recovery_file_for(settings, config, output, parts.keyring, wrapped)
    lines = [f"[bold]{escape(str(sheet))}[/] is the recovery sheet, to be printed."]
    if file:
        lines.append(f"[bold]{escape(str(file))}[/] is the recovery file.")
    return SheetAndFile(sheet, file, server, [*lines, *keeping_lines(settings, file, sheet)])


def recovery_file_for(
    settings: Settings, config: Path, output: Output, keyring: Keyring | None = None, wrapped: Sequence[bytes] = ()
) -> Path | None:
    """Write the recovery file and return its path, or warn. By default, it gets the keys in the folder."""
    try:
        wrapped = wrapped or list(filter(None, [wrapped_key_of(settings)]))
        if not wrapped:
            raise NotFound(
                "no store that answers has a key for the passphrase or the shares",
                hint="check the stores; for a system without a passphrase: threefold keys rotate --passphrase",
            )
        return write_recovery_file(settings, config, keyring or keyring_from(settings), wrapped, SystemClock())
    except ThreefoldError as error:
        output.warn(escape("; ".join(filter(None, (f"no recovery file was written: {error.message}", error.hint)))))
        return None


def keeping_lines(settings: Settings, file: Path | None, sheet: Path) -> list[str]:
    """Say where the file and the sheet belong, and how they get there from a server without a browser."""
    if file is None:
        return ["Keep the sheet away from this site. To fetch it:", *_fetching([sheet])]
    lines = [_KEEP, *_fetching([file, sheet])]
    remote = [store for store in stores_on_sheet(settings) if not disk_of(settings, store)]
    if keyless := [each.name for each in remote if each.secret is None or lacks_credentials(settings, each)]:
        lines.append(f"The file has no key of {together(keyless)}, because the settings name none. Keep that too.")
    return lines


def _fetching(files: Sequence[Path]) -> list[str]:
    """Spell the commands that copy the files to the user's own computer."""
    paths = [str(each.absolute()) for each in files]
    if in_image():
        return [escape(f"  docker compose cp {shlex.quote(f'threefold:{each}')} .") for each in paths]
    lines = []
    user = _login()
    if os.environ.get("SUDO_USER", "root") != "root":  # the user's own login cannot read the folder
        copy = shlex.join(["sudo", "install", "-o", user, "-m", "600", *paths])
        lines += ["  # here:", f"  {copy} ~{user}"]
        paths = [each.name for each in files]
    lines += ["  # on your own computer, with the address by which you log in here:"]
    lines += [f"  scp {shlex.quote(f'{user}@{socket.gethostname()}:{each}')} ." for each in paths]
    return list(map(escape, lines))


def _login() -> str:
    """Name the user who has logged in to this machine."""
    with suppress(KeyError, OSError):  # a container's user may have no name
        return os.environ.get("SUDO_USER") or getuser()
    return "USER"
