"""What a person has asked of `threefold recover`."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from threefold.recover.files.files_request import FilesRequest
from threefold.recover.plan.targets import Latest
from threefold.recover.request import RecoveryRequest
from threefold.settings.sections.sections import Settings


@dataclass(frozen=True, slots=True, kw_only=True)
class RecoveryOrder:
    """The checked options of a recovery. The steps complete ``database`` and ``files`` when the stores are open."""

    settings: Settings
    config: Path
    command_line: Sequence[str]  # the arguments, for a hint that repeats them
    database: RecoveryRequest
    history: int | None
    only_if_lost: bool
    has_as_of_option: bool  # the time of [system] as_of is not in the file yet
    files: FilesRequest
    files_later: bool
    start: bool
    port: int
    overrides: dict[str, str]  # PostgreSQL's settings from --set
    for_patroni: bool
    no_service: bool
    resumes_server: bool = False  # a run that continues the files also starts the server, and names it in the settings

    @property
    def folder(self) -> Path:
        """The database's folder."""
        return self.database.into

    @property
    def is_latest(self) -> bool:
        """Whether the target is the end of the log."""
        return isinstance(self.database.target, Latest)
