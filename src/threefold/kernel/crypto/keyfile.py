"""The key file: one master key a line, in base64, oldest first. Pure.

If the last line starts with ``next:``, its key is prepared: it is used for decryption, and is not in force yet. Lines
that start with ``#`` are comments. The first version of the format is a file with a single line.
"""

from __future__ import annotations

import binascii
from base64 import b64decode, b64encode

from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import BadInput
from threefold.kernel.parsing.text_file import decode as decode_text
from threefold.kernel.parsing.text_file import plain_blanks

_PREPARED_PREFIX = "next:"
_IGNORED_AROUND = " \t\"'\u201c\u201d\u2018\u2019"  # blanks and quotes are never part of a key


def encode(keyring: Keyring) -> str:
    """Return the text of the key file that holds this keyring's master keys."""
    lines = [b64encode(master).decode() for master in keyring.masters()]
    if keyring.prepared:
        lines[-1] = _PREPARED_PREFIX + lines[-1]
    return "".join(f"{line}\n" for line in lines)


def decode(text: bytes) -> Keyring:
    """Parse the text of a key file into a keyring. Raises BadInput, whose message never has a line of the file."""
    written = [plain_blanks(line).strip(_IGNORED_AROUND) for line in decode_text(text, "the key file").split("\n")]
    numbered = [(number, line) for number, line in enumerate(written, 1) if line and not line.startswith("#")]
    lines = [line for _, line in numbered]
    if not lines:
        raise BadInput("the key file is empty", hint="create it again from the stores: threefold keys export")
    prepared = lines[-1].startswith(_PREPARED_PREFIX)
    return Keyring(*(_master(number, line) for number, line in numbered), prepared=prepared)


def _master(number: int, line: str) -> bytes:
    """Decode the master key in one line of the key file. Raises BadInput, which names only the line's ``number``."""
    try:
        return b64decode("".join(line.removeprefix(_PREPARED_PREFIX).split()).encode(), validate=True)
    except (binascii.Error, UnicodeError):
        raise BadInput(
            f"invalid master key: line {number} of the key file is not base64",
            hint="use the file that `threefold init` wrote, or unlock the copy in the stores with a passphrase",
        ) from None
