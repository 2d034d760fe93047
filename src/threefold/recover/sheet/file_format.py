"""The format of the recovery file: what a recovery would otherwise ask for, encrypted. Pure.

The file is text, so that it survives a mail, a password manager and another system's line ends. A few lines say what
it is. Between two marks follows base64 of a Zstandard frame with a checksum, which holds this JSON (version 1):

    system      the system's name
    written_at  the time, in ISO 8601
    wrapped     wrapped keys as the stores have them (kernel/crypto/wrapped_keys.py), for the passphrase and the shares
    sealed      `RecoveryFile` as JSON, encrypted with the master key (kernel/crypto/sealed_document.py), in base64

So the file is as hard to open as a store, and needs no store for that. It has the keys of all stores, and must
therefore never be stored in one.
"""

from __future__ import annotations

import binascii
import re
import textwrap
from base64 import b64decode, b64encode
from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, Final

import zstandard

from threefold.kernel.crypto import wrapped_keys
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.crypto.sealed_document import DocumentFormat
from threefold.kernel.crypto.wrapped_keys import Opener, UnsuitedOpener, WrongOpener
from threefold.kernel.errors import BadInput, Damaged
from threefold.kernel.parsing.json_records import dump_record, load_record, reader_of

_VERSION: Final = 1
_CONTENT: Final = DocumentFormat("recovery file")
_BEGIN: Final = "-----BEGIN THREEFOLD RECOVERY FILE-----"
_END: Final = "-----END THREEFOLD RECOVERY FILE-----"
_LINE: Final = 64
_MAX_BYTES: Final = 2**22
_OTHER_COPY: Final = "use another copy of it, or the commands on the recovery sheet"
_HEAD: Final = """\
Threefold's recovery file for {system}, written on {date:%Y-%m-%d}.
It is encrypted. Keep it away from the site, and apart from the passphrase.
After a disaster, install Threefold and the application on a new machine,
copy this file there, and type:  sudo threefold recover FILE
"""


@dataclass(frozen=True, slots=True)
class StoreEntry:
    """How a store is reached.

    ``table`` is its [[store]], whose references name files of the old machine. ``login`` has what these references
    lead to, by their keys. ``certificate`` has the authorities that vouch for the store's endpoint.
    """

    table: dict[str, Any]
    login: dict[str, str] = field(default_factory=dict, repr=False)
    certificate: str = ""


@dataclass(frozen=True, slots=True)
class RecoveryFile:
    """The content of a recovery file.

    ``tables`` has the settings as the stores keep them, which the file thereby vouches for. ``secrets`` has what the
    stores leave out of them, such as the addresses for alerts, by the dotted names of their keys. ``owners`` names the
    users that own the application's files.
    """

    system: str
    stores: tuple[StoreEntry, ...]
    tables: dict[str, Any] = field(default_factory=dict)
    secrets: dict[str, str] = field(default_factory=dict, repr=False)
    owners: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class LockedFile:
    """A recovery file that has not been opened. Its fields are not authentic until it opens."""

    system: str
    written_at: datetime
    wrapped: tuple[str, ...]
    sealed: str
    version: int = _VERSION

    def unlock(self, opener: Opener) -> tuple[RecoveryFile, Keyring]:
        """Open the file, and return its content with the master keys of its time. Raises WrongOpener, Damaged."""
        errors: list[WrongOpener] = []
        for wrapped in self.wrapped:
            try:
                keyring = wrapped_keys.unwrap(wrapped.encode(), opener)
            except WrongOpener as error:
                errors.append(error)
            else:
                return _CONTENT.open(b64decode(self.sealed), self.system, keyring, reader_of(RecoveryFile)), keyring
        raise self._does_not_open(errors)

    def _does_not_open(self, errors: Sequence[WrongOpener]) -> WrongOpener:
        """Word the error for a wrong passphrase or wrong shares, which may only be newer than the file."""
        error = next((each for each in errors if not isinstance(each, UnsuitedOpener)), errors[0])
        written = f"The file was written on {self.written_at:%Y-%m-%d}"
        hint = f"{error.hint}. {written}, and needs the passphrase or the shares of that day"
        return WrongOpener(f"cannot open the recovery file: {error.message}", hint=hint)


def to_text(content: RecoveryFile, keyring: Keyring, wrapped: Sequence[bytes], now: datetime, nonce: bytes) -> str:
    """Encrypt the content, and return the file's text. Each of ``wrapped`` has to contain the key in force."""
    sealed = b64encode(_CONTENT.seal(content, content.system, keyring, nonce)).decode()
    locked = LockedFile(content.system, now, tuple(each.decode() for each in wrapped), sealed)
    frame = zstandard.ZstdCompressor(write_checksum=True).compress(dump_record(locked))
    body = textwrap.wrap(b64encode(frame).decode(), _LINE)
    return "\n".join([_HEAD.format(system=content.system, date=now), _BEGIN, *body, _END, ""])


def from_text(text: str, name: str) -> LockedFile:
    """Parse the text of the file ``name``. Line breaks and quotation marks in its base64 do not matter.

    Raises BadInput for another kind of file or a later version, and Damaged.
    """
    _, has_begin, rest = text.partition(_BEGIN)
    body, has_end, _ = rest.partition(_END)
    if not has_begin:
        raise BadInput(f"{name} is not a recovery file", hint="its name ends in .recovery, unless it was renamed")
    if not has_end:
        raise Damaged(f"the end of {name} is missing", hint=_OTHER_COPY)
    try:
        frame = b64decode(re.sub(r"[^A-Za-z0-9+/=]", "", body))
        if not 0 <= zstandard.frame_content_size(frame) <= _MAX_BYTES:
            raise Damaged(f"{name} is damaged", hint=_OTHER_COPY)
        locked = load_record(LockedFile, zstandard.decompress(frame))
    except (binascii.Error, zstandard.ZstdError, ValueError, RecursionError):
        raise Damaged(f"{name} is damaged", hint=_OTHER_COPY) from None
    if locked.version != _VERSION:
        raise BadInput(f"{name} was written by a later release of Threefold", hint="install the newest release")
    if not locked.wrapped:
        raise Damaged(f"{name} has no key", hint=_OTHER_COPY)
    return locked
