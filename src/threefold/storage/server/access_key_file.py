"""Reads the access keys from a file or the environment. Never from the command line, which `ps` shows to all users.

The file has one key a line, ``ACCESS_KEY_ID SECRET_ACCESS_KEY``; empty lines and ``#`` lines are skipped. Several
keys let a key be changed without a gap: add the new one, change the clients, remove the old one, and restart.
"""

from __future__ import annotations

import asyncio
import stat
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path

from threefold.kernel.clock import Clock
from threefold.kernel.errors import BadInput, Refused, ThreefoldError
from threefold.kernel.parsing.text_file import plain_blanks, read_text, stripped
from threefold.storage.server.signature_check import AccessKeyPair

ENV_KEY = "THREEFOLD_STORAGE_ACCESS_KEY_ID"
ENV_SECRET = "THREEFOLD_STORAGE_SECRET_ACCESS_KEY"  # noqa: S105 - a variable's name
ENV_FILES = (f"{ENV_KEY}_FILE", f"{ENV_SECRET}_FILE")  # they name files with the two values, which can then change
POLL_S = 1.0
_SECRET_CHARS_MIN = 16


def from_file(path: Path) -> dict[str, AccessKeyPair]:
    """Read a credentials file. Raises BadInput if it is invalid, and Refused if other users can read it."""
    try:
        mode = path.stat().st_mode
    except OSError:
        raise BadInput(f"the credentials file {path} cannot be read") from None
    lines = plain_blanks(read_text(path)).splitlines()
    if stat.S_IMODE(mode) & 0o077:
        raise Refused(f"other users can read the credentials file {path}", hint=f"chmod 600 {path}")
    found: dict[str, AccessKeyPair] = {}
    for number, line in enumerate(lines, 1):
        words = line.split()
        if not words or words[0].startswith("#"):
            continue
        if len(words) != 2:
            raise BadInput(
                f"invalid key in line {number} of {path}",
                hint="the format of a line is: ACCESS_KEY_ID SECRET_ACCESS_KEY",
            )
        found[words[0]] = _checked(words[0], words[1])
    if not found:
        raise BadInput(
            f"no key in the credentials file {path}", hint="the format of a line is: ACCESS_KEY_ID SECRET_ACCESS_KEY"
        )
    return found


def from_environment(environment: Mapping[str, str]) -> dict[str, AccessKeyPair]:
    """Read the server's one access key from environment variables. Raises BadInput if it is missing or invalid."""
    key, secret = environment.get(ENV_KEY, "").strip(), environment.get(ENV_SECRET, "").strip()
    if all(name in environment for name in ENV_FILES):
        key, secret = (stripped(read_text(Path(environment[name]))) for name in ENV_FILES)
    if not key or not secret:
        raise BadInput("credentials are required", hint=f"use a credentials file, or set {ENV_KEY} and {ENV_SECRET}")
    return {key: _checked(key, secret)}


class AcceptedKeys:
    """The access keys that a running server accepts."""

    def __init__(self, read: Callable[[], dict[str, AccessKeyPair]], clock: Clock) -> None:
        """Read the keys for the first time. Raises the error of ``read``."""
        self.by_id = read()
        self._read = read
        self._clock = clock

    async def watch(self) -> None:
        """Accept each new or changed key, until cancelled.

        A file may be half written. So a key counts when two readings agree, and only a restart removes one.
        """
        before: dict[str, AccessKeyPair] = {}
        while True:
            await self._clock.sleep(POLL_S)
            with suppress(ThreefoldError):
                present = await asyncio.to_thread(self._read)
                if present == before:
                    self.by_id.update(present)
                before = present


def _checked(key: str, secret: str) -> AccessKeyPair:
    """Return the credentials of an access key. Raises BadInput if its id has a slash or its secret is too short."""
    if "/" in key or len(secret) < _SECRET_CHARS_MIN:
        raise BadInput(
            f"invalid key {key}",
            hint=f"use no / in the access key id, and at least {_SECRET_CHARS_MIN} random characters in the secret",
        )
    return AccessKeyPair(key, secret)
