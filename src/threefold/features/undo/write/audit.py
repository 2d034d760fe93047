"""The audit file: a JSON line before each commit of a write, and a second one when the commit is confirmed.

So no write is missing after a crash. The lines name tables and keys, but no other values.
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import asdict
from datetime import datetime
from pathlib import Path

from threefold.features.undo.results import AuditEntry
from threefold.kernel.clock import Clock
from threefold.kernel.errors import BadInput


class AuditFile:
    """The local file that records every applied undo and restore, as lines of JSON."""

    def __init__(self, path: Path, clock: Clock) -> None:
        """Refer to the audit file at ``path``, without opening or creating it."""
        self.clock = clock
        self._path = path

    def check(self) -> None:
        """Check that the audit file can be written, creating it if necessary, and raise BadInput if not."""
        with self._opened():
            pass

    def append(self, entry: AuditEntry) -> None:
        """Append an entry to the audit file, and return only after fsync. Raises BadInput."""
        line = json.dumps({**asdict(entry), "at": entry.at.isoformat()}).encode() + b"\n"
        with self._opened() as file:
            size = os.fstat(file).st_size
            if size and os.pread(file, 1, size - 1) != b"\n":  # a crash has cut the last line
                line = b"\n" + line
            while line:
                line = line[os.write(file, line) :]
            os.fsync(file)

    def read(self) -> list[AuditEntry]:
        """Return the recorded writes, the newest first.

        The line that confirms a commit replaces the line from before it. Damaged lines are skipped.
        """
        entries = {}
        for line in self._path.read_bytes().splitlines() if self._path.exists() else ():
            with suppress(ValueError, TypeError, KeyError):
                fields = json.loads(line)
                entry = AuditEntry(**{**fields, "at": datetime.fromisoformat(fields["at"])})
                entries[entry.at, entry.transaction] = entry
        return list(reversed(entries.values()))

    @contextmanager
    def _opened(self) -> Iterator[int]:
        """Open or create the audit file for appending, and yield its descriptor. Any OSError becomes BadInput."""
        try:
            file = os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_APPEND, 0o600)
            try:
                yield file
            finally:
                os.close(file)
        except OSError as error:
            raise BadInput(
                f"cannot write the audit file {self._path}: {error.strerror}",
                hint="nothing was changed; name another file in [records] audit, or in THREEFOLD_RECORDS__AUDIT",
            ) from None
