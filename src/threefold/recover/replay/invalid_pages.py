"""Lets a replay pass over the pages of placeholders, and finds damage in the restored relations all the same.

Not every change has a page image: VACUUM without checksums, or any with full_page_writes = off. A record for a page of
zeros would end the replay, unless ignore_invalid_pages turns that into a warning. The setting applies to all relations,
so the warnings are read from the server's log. PostgreSQL does not translate them (access/transam/xlogutils.c).
"""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path
from typing import Final

from threefold.kernel.errors import Damaged

REPLAY_SETTINGS: Final = {
    "ignore_invalid_pages": "on",
    "log_min_messages": "warning",
    "log_destination": "stderr",
    "logging_collector": "off",
}
_WARNING: Final = re.compile(rb"page \d+ of relation (\S*?(\d*)/(\d+)(?:_\w+)?) (?:is uninitialized|does not exist)")


class InvalidPages:
    """Reads PostgreSQL's log for the warnings about pages that a replay found missing or uninitialized.

    Create it before the server starts, so that it skips the warnings of an earlier replay in the same log.
    """

    def __init__(self, log_file: Path) -> None:
        """Remember the current end of ``log_file``, so that only later warnings are read."""
        self._log_file = log_file
        self._position = log_file.stat().st_size if log_file.exists() else 0

    def check(self, is_left_out: Callable[[int, int], bool]) -> None:
        """Raise Damaged if the replay has warned about an invalid page of a relation that was restored.

        Such warnings are expected for placeholders. ``is_left_out`` recognises these by the OID of the database, which
        is 0 for a shared relation, and the file number.
        """
        with self._log_file.open("rb") as log:
            log.seek(self._position)
            for line in log:
                found = _WARNING.search(line)
                if found and not is_left_out(int(found[2] or 0), int(found[3])):
                    raise Damaged(
                        f"the log changes a page of {found[1].decode()} that the snapshot lacks",
                        hint="check the primary's disk, and name a time before the snapshot",
                    )
                self._position += len(line) if line.endswith(b"\n") else 0
