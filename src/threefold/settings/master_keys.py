"""Loads the master keys: from the key file, or from the wrapped copy in the stores with a passphrase or two shares.

Secrets come from files, from the environment or from a prompt, never from arguments: other users can list those.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

from threefold.kernel.clock import Clock
from threefold.kernel.crypto import keyfile, shares
from threefold.kernel.crypto.hardening import keep_out_of_dumps
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.crypto.shares import RestoredSecret
from threefold.kernel.crypto.wrapped_keys import Opener, Passphrase
from threefold.kernel.disk import secret_file
from threefold.kernel.errors import BadInput, ThreefoldError
from threefold.kernel.majority import QUORUM
from threefold.kernel.parsing import text_file
from threefold.kernel.report import log_event
from threefold.settings.sections.sections import Settings
from threefold.storage.keys.unwrap import unwrap_from_stores
from threefold.storage.quorum.object_keys import WRAPPED
from threefold.storage.stores.store import ObjectStore, Page

PASSPHRASE: Final = "THREEFOLD_PASSPHRASE"  # noqa: S105 - the variable's name
SHARE_FILES: Final = "THREEFOLD_SHARE_FILES"
OPENER_HINT: Final = (
    f"without the key file, the passphrase opens the copy in the stores ({PASSPHRASE}, or --passphrase-file), "
    f"or two of three shares do ({SHARE_FILES}, or --share-file)"
)
_POLL_S: Final = 2.0


async def load_keyring(
    settings: Settings,
    stores: Mapping[str, ObjectStore],
    clock: Clock,
    *,
    opener: Opener | None = None,
    ask: Callable[[], Opener | None] = lambda: None,
) -> Keyring:
    """The keys, from the first available source: ``opener``, the key file, the environment, a prompt (``ask``).

    Raises BadInput, Refused, NotFound, Unavailable, Damaged.
    """
    keep_out_of_dumps()
    if opener is None:
        try:
            return keyring_from(settings)
        except BadInput as error:
            opener = opener_of_environment() or ask()
            if opener is None:
                raise BadInput(error.message, hint=OPENER_HINT) from None
    return await unwrap_from_stores(stores, clock, opener)


def keyring_from(settings: Settings) -> Keyring:
    """The keys of the settings' key file. Raises BadInput, Refused."""
    keep_out_of_dumps()
    return keyfile.decode(settings.secret_bytes(settings.keys.master))


def has_newer_keys(settings: Settings, used: Keyring) -> bool:
    """Decide whether the key file has a later key than a process uses, or has activated its prepared one."""
    with suppress(ThreefoldError):  # the file is being written, or this host has none
        new = keyring_from(settings)
        is_later = len(new.ids) > len(used.ids) or (used.prepared and not new.prepared)
        if is_later and new.ids[: len(used.ids)] == used.ids:
            log_event("keys reloaded", in_force=new.key_id, newest=new.newest)
            return True
    return False


async def until_newer_keys(settings: Settings, used: Keyring, clock: Clock) -> None:
    """Return when a process has to read the key file again."""
    while not has_newer_keys(settings, used):
        await clock.sleep(_POLL_S)


def wrapped_key_of(settings: Settings) -> bytes | None:
    """The keys wrapped with the passphrase, to be put into the stores of a new log. None: not in the settings."""
    if settings.keys.wrapped is None:
        return None
    return text_file.decode(settings.secret_bytes(settings.keys.wrapped), settings.keys.wrapped).strip().encode()


async def wrapped_key_if_needed(settings: Settings, stores: Mapping[str, ObjectStore]) -> bytes | None:
    """Read the wrapped key's file like `wrapped_key_of`, but accept its absence if two stores hold a copy.

    The result is then None, as on a new machine.
    """
    try:
        return wrapped_key_of(settings)
    except BadInput as error:
        pages = await asyncio.gather(*(store.list(WRAPPED, limit=1) for store in stores.values()))
        if sum(isinstance(page, Page) and bool(page.objects) for page in pages) >= QUORUM:
            return None
        hint = f"it is needed unless two stores answer and hold a copy; {error.hint}"
        raise BadInput(error.message, hint=hint) from None


def opener_of_environment() -> Opener | None:
    """THREEFOLD_PASSPHRASE, or the share files in THREEFOLD_SHARE_FILES (two paths, separated as in PATH)."""
    if (phrase := passphrase_of_environment()) is not None:
        return phrase
    if paths := os.environ.get(SHARE_FILES):
        return shares_from([Path(path) for path in paths.split(os.pathsep) if path])
    return None


def passphrase_of_environment() -> Passphrase | None:
    text = os.environ.get(PASSPHRASE)
    if text and not text.isprintable() and any("\ud800" <= each <= "\udfff" for each in text):
        raise BadInput(f"{PASSPHRASE} is not UTF-8", hint="--passphrase-file FILE reads it from a file saved as UTF-8")
    if text and "\n" in text:
        return _of_lines(text)
    return Passphrase(text) if text else None


def shares_from(paths: list[Path]) -> RestoredSecret:
    """Combine the shares in files that `threefold keys split --to` has written. Raises BadInput."""
    return shares.combine([_share_in(path) for path in paths])


def passphrase_from(path: Path) -> Passphrase:
    """The file's first line that is not empty, or the whole text: `Passphrase` tries both. Raises BadInput."""
    text = text_file.stripped(text_file.read_text(path))
    if not text:
        raise BadInput(f"{path} has no passphrase in its first line", hint="write the passphrase there, alone")
    return _of_lines(text)


def _of_lines(text: str) -> Passphrase:
    return Passphrase(text_file.stripped(text.partition("\n")[0]), text)


def new_passphrase_from(path: Path, warn: Callable[[str], None]) -> Passphrase:
    """The passphrase for a new wrapped key. Warns of further lines: the first may be a heading. Raises BadInput."""
    passphrase = passphrase_from(path)
    if passphrase.page != passphrase.text:
        warn(f"{path} has several lines: only the first is used as the passphrase")
    return passphrase


def key_file(settings: Settings) -> Path:
    """The path of the key file. Raises BadInput where the key is not in a file, since only a file can be changed."""
    kind, _, rest = settings.keys.master.partition(":")
    if kind != "file":
        raise BadInput(
            "the master key is not in a file, so this command cannot change it",
            hint='write one (threefold keys export --to FILE) and name it: [keys] master = "file:..."',
        )
    return settings.path(Path(rest))


def replace_wrapped(settings: Settings, wrapped: bytes) -> None:
    """Replace the wrapped copy for new logs, in the file that `[keys] wrapped` names. Does nothing if it names none."""
    kind, _, rest = (settings.keys.wrapped or "").partition(":")
    if kind == "file":
        secret_file.replace(settings.path(Path(rest)), wrapped.decode() + "\n")


def _share_in(path: Path) -> str:
    text = text_file.read_text(path)
    if not shares.has_words(text):
        raise BadInput(
            f"{path} does not contain a share", hint="a share is 33 words; `threefold keys split` makes three"
        )
    return text
