"""Follows the settings file of a running process."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from threefold.kernel.parsing import text_file
from threefold.settings.sections.sections import Settings, load


class SettingsFile:
    """The file from which a process has loaded its settings.

    ``newest`` is its last valid content, which `read` also gives to ``on_change``.
    """

    def __init__(self, path: Path, loaded: Settings, on_change: Callable[[Settings], None]) -> None:
        self._on_change = on_change
        self.path = path
        self.newest = loaded
        self._content: bytes | None = None

    def read(self) -> Settings:
        """Return the settings that a start would use now. Raises BadInput."""
        content = text_file.bytes_to_compare(self.path)
        if content != self._content:
            self.newest = load(self.path)
            self._content = content
            self._on_change(self.newest)
        return self.newest
