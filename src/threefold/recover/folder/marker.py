"""The marker file, in which a recovery or a standby keeps the state of its data folder. Only this module parses it.

The file is a JSON object with the fields of `Marker`. Its format is shared with other builds: a recovery that an
earlier release has left unfinished is continued, and a standby outlives upgrades. So a field keeps its name and its
meaning, a missing field has its default, and a field that this build does not know is written back unchanged.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import MISSING, Field, dataclass, field, fields, replace
from datetime import datetime
from pathlib import Path
from typing import Any, Final, NotRequired, TypedDict, TypeVar

from threefold.kernel.errors import BadInput
from threefold.kernel.lsn import Lsn
from threefold.recover.folder.durable_writes import DRAFT_SUFFIX, write_durably

MARKER: Final = "threefold-recovery.json"
# A recovery that is killed while it writes its first marker leaves only this file. Such a folder counts as empty.
MARKER_DRAFT: Final = MARKER + DRAFT_SUFFIX


@dataclass(slots=True, kw_only=True)
class _Record:
    """A JSON object in the marker. ``unknown`` has the fields that only other builds know."""

    unknown: dict[str, Any] = field(default_factory=dict, repr=False)


class SavedHistory(TypedDict):
    """The fields of the `HistoryChoice` that a recovery has made (recover/point/stored_histories.py)."""

    number: int
    boundaries: list[int]
    fork: NotRequired[int]


class SavedVerdict(TypedDict, total=False):
    """The fields of a recovery's `Verdict` (point/verdict.py)."""

    as_of: str
    loss: str
    kind: str
    is_warning: bool  # in place of ``kind``, up to 0.5.0


@dataclass(slots=True, kw_only=True)
class ReusedFolders(_Record):
    """The folders of the server that ``--reuse`` replaces: those of its tablespaces by OID, and that of its WAL or "".

    The links to them change during the recovery, and the next attempt needs the same folders.
    """

    tablespaces: dict[str, str]
    wal: str


@dataclass(slots=True, kw_only=True)
class PendingFiles(_Record):
    """The application's files that a recovery has yet to restore, and how far it has come (files/set_restore.py)."""

    target: str
    moment: Mapping[str, Any]  # selects the files; see storage/files/choice.py
    reuse: bool = False  # the command had --reuse
    stores_as_of: str = ""  # see `RecoveryRequest`
    recovery: str = ""  # the id of the recovered server
    versions: str = ""  # the value of --file-versions that was given or chosen
    taken: dict[str, str] = field(default_factory=dict)  # each path that the recovery has taken → the name of its set
    occupied: list[str] = field(default_factory=list)  # the taken paths whose differing files are not set aside yet
    merged: list[str] = field(default_factory=list)  # those that keep their other files
    later: list[str] = field(default_factory=list)  # those whose files follow the application's start
    done: list[str] = field(default_factory=list)  # those whose restore has ended
    selections: dict[str, str] = field(default_factory=dict)  # each begun path → a digest of the files chosen then
    last_saves: dict[str, Any] = field(default_factory=dict)  # each files agent → its `LastSaves` (files/last_saves.py)


@dataclass(slots=True, kw_only=True)
class MachineComparison(_Record):
    """How a standby's machine suits the primary's databases (standby/machine_fit.py)."""

    records: list[Any] = field(default_factory=list)  # the first and the newest `ServerRecord` of the primary, as JSON
    faults: list[str] = field(default_factory=list)  # what this machine lacks, each with its remedy
    build: str = ""  # the fault that prevents a promotion
    inspect: bool | None = None  # whether a promotion has to check the indexes; None: not compared yet


@dataclass(slots=True, kw_only=True)
class Marker(_Record):
    """The state of a data folder that Threefold has written. ``Marker()`` stands for any other folder."""

    what: str = ""  # tells a person who finds the file what the folder is
    snapshot: str = ""
    system_identifier: int = 0
    finished: bool | None = None  # False: all files here belong to a restore; None: the folder has no valid marker
    finished_at: str = ""  # in ISO format

    # The folders outside the data folder that an unfinished restore has claimed.
    tablespaces: list[str] = field(default_factory=list)
    wal: str | None = None  # "": pg_wal is no link; None while unfinished: written by a release before 72964a72
    reused: ReusedFolders | None = None

    # `threefold recover`
    target: str = ""
    timeline: int = 0
    wal_end: str = ""
    moment: Mapping[str, Any] | None = None  # as in `PendingFiles`; it stays when the files are complete
    history: SavedHistory | None = None
    isolated: bool = False  # the server is a copy, and no successor of the protected one
    replay_end: Lsn | None = None  # a commit from here on is the recovered server's own
    segment_size: int = 0  # set together with ``replay_end``
    files: PendingFiles | None = None
    files_if_used: PendingFiles | None = None  # becomes ``files`` if the server of a killed recovery is used
    verdict: SavedVerdict | None = None  # this and the warnings are printed again by a run that continues the files
    index_warnings: list[str] = field(default_factory=list)

    # A warm standby
    standby: bool = False
    part: int = 0  # the part of the log that it replays
    snapshot_timeline: int = 0
    replay_start: Lsn | None = None  # only for a former primary that was not rebuilt
    tablespace_at: int = 0  # the LSN of the last CREATE TABLESPACE that was prepared for it
    foreign: str = ""  # why it cannot follow the log, and has to be rebuilt
    copy_id: str = ""  # see failover/switching/copy_id.py
    settings: str = ""  # the name of the stored document of settings that it has adopted last
    recorded: bool = False  # its settings are those that the primary has recorded
    adapted: bool | None = None  # False: its settings files are still to be adapted to this machine
    notes: list[str] = field(default_factory=list)  # from that adaptation
    reduced: dict[str, list[Any]] = field(default_factory=dict)  # memory setting → [the primary's, its own]
    overrides: dict[str, str] | None = None  # the settings that were last chosen for this machine
    own_settings: dict[str, str] = field(default_factory=dict)  # those that a former primary had on this machine
    machine: MachineComparison = field(default_factory=MachineComparison)

    @property
    def is_unfinished(self) -> bool:
        """Tell whether a restore has begun in the folder and not ended, so that the next one may continue it."""
        return self.finished is False

    def finished_copy(self, now: datetime) -> Marker:
        """Return this marker as that of a folder which was completed at ``now``."""
        return replace(self, finished=True, finished_at=now.isoformat())

    def required_files(self) -> PendingFiles:
        """Return ``files`` for a caller that knows of unfinished files. Raises ValueError if there are none."""
        if self.files is None:
            raise ValueError("the folder has no recovery whose files are unfinished")
        return self.files

    def claimed_folders(self) -> set[Path]:
        """Return the folders outside the data folder that belong to an unfinished restore.

        They were empty when the restore took them, or belonged to the server that it replaces.
        """
        if not self.is_unfinished:
            return set()
        folders = list(self.tablespaces)
        if self.reused:
            folders += self.reused.tablespaces.values()
        if self.wal:
            folders.append(self.wal)
        return {Path(folder) for folder in folders}


def has_marker(folder: Path) -> bool:
    """Tell whether the folder has a marker file, valid or not."""
    return (folder / MARKER).exists()


def read_marker(folder: Path) -> Marker:
    """Read the marker of a data folder; return ``Marker()`` if it has none, or an invalid one. Raises OSError."""
    try:
        return _parse(Marker, json.loads((folder / MARKER).read_text()))
    except (FileNotFoundError, NotADirectoryError):
        return Marker()
    except (ValueError, TypeError, BadInput):
        return Marker()  # not written by this program, which replaces the marker atomically


def write_marker(folder: Path, marker: Marker) -> None:
    """Create or replace the marker of a data folder, atomically and durably. Raises OSError."""
    text = json.dumps(_as_json(marker), indent=1)
    write_durably(folder / MARKER, f"{text}\n")


@contextmanager
def editing_marker(folder: Path) -> Iterator[Marker]:
    """Yield the marker of a data folder, and write it back with the block's changes. Raises OSError.

    The block must not await anything, or it could overwrite the change of another task.
    """
    marker = read_marker(folder)
    yield marker
    write_marker(folder, marker)


def remove_marker(folder: Path) -> None:
    """Delete the marker, so that the folder is like one that Threefold has not written."""
    (folder / MARKER).unlink()


_R = TypeVar("_R", bound=_Record)
# The fields of `Marker` whose values are no plain JSON.
_PARSERS: Final[Mapping[str, Callable[[Any], object]]] = {
    "replay_end": lambda saved: Lsn.parse(str(saved)),
    "replay_start": lambda saved: Lsn.parse(str(saved)),
    "reused": lambda saved: _parse(ReusedFolders, saved),
    "files": lambda saved: _parse(PendingFiles, saved),
    "files_if_used": lambda saved: _parse(PendingFiles, saved),
    "machine": lambda saved: _parse(MachineComparison, saved),
}


def _parse(kind: type[_R], saved: object) -> _R:
    """Make a record of a JSON object. Raises TypeError for another value or a missing field, BadInput for a bad LSN."""
    if not isinstance(saved, dict):
        raise TypeError("not a JSON object")
    names = {each.name for each in _stored_fields(kind)}
    unknown = {name: value for name, value in saved.items() if name not in names}
    known = {name: value for name, value in saved.items() if name in names and value is not None}
    for name in known.keys() & _PARSERS.keys():
        known[name] = _PARSERS[name](known[name])
    return kind(**known, unknown=unknown)


def _as_json(record: _Record) -> dict[str, Any]:
    """Convert a record to a JSON object. A field that has its default is left out."""
    saved: dict[str, Any] = {}
    for each in _stored_fields(type(record)):
        value = getattr(record, each.name)
        if value == _default(each):
            continue
        if isinstance(value, _Record):
            value = _as_json(value)
        elif each.name in _PARSERS:  # an LSN
            value = str(value)
        saved[each.name] = value
    return saved | record.unknown


def _stored_fields(kind: type[_Record]) -> list[Field[Any]]:
    """List the fields of a record that have a name in its JSON object."""
    return [each for each in fields(kind) if each.name != "unknown"]


def _default(of: Field[Any]) -> object:
    """Return the default of a field, or MISSING for a required one."""
    return of.default if of.default_factory is MISSING else of.default_factory()
