"""The origin of a recovered server: its random id, and what its recovery saw in the stores. Pure.

`threefold recover` writes nothing to the stores. It appends the origin as a comment to the new timeline's history file,
which any replication connection can read. PostgreSQL copies that file into those of later timelines, so a promoted
replica keeps the id of its cluster.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Final

FIRST_SERVER: Final = "first"  # the id of a server that no recovery has marked
_UNKNOWN: Final = "unknown"
# Stored, so it never changes. A later version may append words.
_LINE: Final = re.compile(
    rf"^# threefold recover: server (\w+) successions (\d+|{_UNKNOWN}) log (\d+) (\d+) beacon (\d+) (\d+)", re.MULTILINE
)


@dataclass(frozen=True, slots=True)
class RecoveryOrigin:
    """The id of a recovered server, and the state of the stores when its recovery read the log.

    - ``successions`` is the length of the chain, or None if the recovery could not read it.
    - ``log_end`` is the newest part of the log and the LSN of its end, whichever moment was recovered.
    - ``beacon`` is the epoch and the beat of the leader's newest beacon, or zeros if there was none.
    """

    server: str
    successions: int | None
    log_end: tuple[int, int]
    beacon: tuple[int, int]

    @property
    def line(self) -> str:
        """Return the comment for the history file. It needs no escaping within double quotes of a shell."""
        successions = _UNKNOWN if self.successions is None else self.successions
        part, end = self.log_end
        epoch, beat = self.beacon
        seen = f"successions {successions} log {part} {int(end)} beacon {epoch} {beat}"
        return f"# threefold recover: server {self.server} {seen}"


def origin_of(history_file: bytes | None) -> RecoveryOrigin | None:
    """Return the origin that the last recovery has left in a history file, or None if it has none."""
    lines = _LINE.findall((history_file or b"").decode(errors="replace"))
    if not lines:
        return None
    server, successions, part, end, epoch, beat = lines[-1]
    length = None if successions == _UNKNOWN else int(successions)
    return RecoveryOrigin(server, length, (int(part), int(end)), (int(epoch), int(beat)))


def server_of(history_file: bytes | None) -> str:
    """Return the id of the server whose timeline has this history file."""
    origin = origin_of(history_file)
    return origin.server if origin else FIRST_SERVER
