"""What the guard needs of the settings. A child process reads them, because their libraries need much memory."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass, field, fields
from typing import Any, Self

from psycopg.conninfo import make_conninfo


@dataclass(frozen=True, slots=True)
class GuardPlan:
    """The part of the settings that the guard needs, as a child process passes it to the guard.

    ``limit_s`` is max_wait, and None for "forever". A change of one of the ``files`` makes the guard read the settings
    again. ``tables`` has the contents of the settings file, so that the recorder also works while that file is invalid.
    """

    system: str
    config: str
    folder: str
    limit_s: float | None
    dsn: str
    slot: str
    files: list[str]
    tables: dict[str, Any] = field(repr=False)
    password: str | None = field(default=None, repr=False)

    def conninfo(self, dsn: str) -> str:
        """Add the password to ``dsn``, the connection string of a site's primary."""
        return make_conninfo(dsn, password=self.password)

    def encode(self) -> bytes:
        """Serialise the plan as one line of JSON, for another process. The line includes the password."""
        return json.dumps(asdict(self), default=str).encode() + b"\n"

    @classmethod
    def decode(cls, line: bytes) -> Self:
        """Read a plan from the line that `encode` wrote, and ignore fields of later versions.

        Raises ValueError if the line is not JSON, and KeyError if a field is missing.
        """
        record = json.loads(line)
        return cls(**{each.name: record[each.name] for each in fields(cls)})
