"""Follows the settings file of a running process, without applying it."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from threefold.assembly.settings.sections import Settings, load


class SettingsFile:
    """The file from which a process has loaded its settings. ``newest`` is its last valid content."""

    def __init__(self, path: Path, loaded: Settings) -> None:
        self.path = path
        self.newest = loaded
        self._content: bytes | None = None

    def read(self) -> Settings:
        """Return the settings that a start would use now. Raises BadInput."""
        content = b""
        with suppress(OSError):  # `load` reports it
            content = self.path.read_bytes()
        if content != self._content:
            self.newest = load(self.path)
            self._content = content
        return self.newest
