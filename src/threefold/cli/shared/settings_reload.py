"""Reloads the settings when their file changes, for processes that run for months.

If the new content is invalid, the current settings stay in use, and the error is logged once for each content. A change
that results in equal settings (a comment, another order) is ignored.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from typing import Final

from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.errors import ThreefoldError, Unavailable
from threefold.kernel.parsing import text_file
from threefold.kernel.report import Report
from threefold.settings.master_keys import has_newer_keys
from threefold.settings.sections.sections import Settings, load

_POLL_S: Final = 2.0
_MAX_RETRY_S: Final = 30.0

# Receives the settings in the file, and returns those that the process will use. Raises a ThreefoldError to refuse
# them.
Adopt = Callable[[Settings], Awaitable[Settings]]


class SettingsReload:
    """Watches the settings file for changes that a running process can adopt.

    ``check`` raises a ThreefoldError for settings that this process cannot change to while it runs. A change of the
    file ``mark`` counts like one of the settings file.
    """

    def __init__(
        self, path: Path, check: Callable[[Settings], object], clock: Clock, report: Report, *, mark: Path | None = None
    ) -> None:
        self._mark = mark
        self._path = path
        self._check = check
        self._clock = clock
        self._report = report
        self._loaded = b""  # empty, so that the first poll loads the file: it may have changed since the start

    async def wait(
        self, current: Settings, is_idle: Callable[[], bool], adopt: Adopt | None = None, *, keys: Keyring | None = None
    ) -> Settings:
        """Wait until the file has valid settings that differ from ``current`` and ``is_idle`` is true. Return them.

        If ``adopt`` raises Unavailable, the same content is tried again: a provider can take a minute to accept a key.
        If the key file has later master keys than the ``keys`` in use, ``current`` is returned.
        """
        refused, retry_at, retry_s = b"", 0.0, _POLL_S
        while True:
            await self._clock.sleep(_POLL_S)
            if keys and is_idle() and has_newer_keys(current, keys):
                return current
            content = self._digest()
            # Read the file twice: an editor may be writing it.
            await self._clock.sleep(_POLL_S / 4)
            if content in {self._loaded, b""} or content != self._digest() or not is_idle():
                continue
            if content == refused and self._clock.monotonic() < retry_at:
                continue
            try:
                new = load(self._path)
                self._check(new)
                new = await adopt(new) if adopt else new
            except ThreefoldError as error:
                if content != refused:
                    self.report_refusal(error)
                retry_s = min(2 * retry_s, _MAX_RETRY_S) if content == refused else _POLL_S
                refused, retry_at = content, self._clock.monotonic() + retry_s
                self._loaded = b"" if isinstance(error, Unavailable) else content
                continue
            self._loaded, refused = content, b""
            if new != current:
                self._report("settings reloaded", file=str(self._path))
                return new

    def report_refusal(self, error: ThreefoldError) -> None:
        """Log that the new settings are not used."""
        self._report(
            "cannot use the changed settings: the previous ones stay in use",
            level="error",
            file=str(self._path),
            **error.for_log(),
        )

    def _digest(self) -> bytes:
        """The digest of the file; empty if it cannot be read now."""
        mark = b""
        with suppress(OSError):
            mark = self._mark.read_bytes() if self._mark else b""
        content = text_file.bytes_to_compare(self._path)
        return sha256(content + mark).digest() if content else b""
