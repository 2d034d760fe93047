"""The beacon of a files agent: the state of each of its sets.

An idle agent sends no requests, so it writes the beacon only when the state changes, and regularly while changes are
pending. The beacon's age therefore says nothing. Whether the agent runs is seen in the primary's pg_stat_replication.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from enum import StrEnum
from operator import attrgetter
from typing import Any

from threefold.kernel.clock import Clock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.crypto.sealed_document import DocumentFormat
from threefold.kernel.errors import ThreefoldError, Unavailable
from threefold.kernel.output.finding import Finding, Origin, Severity
from threefold.kernel.parsing.json_records import from_json
from threefold.protect.reports.stored_findings import FACTS, facts_record, with_facts
from threefold.storage.stores.beacons import Beacon, Certainty
from threefold.storage.stores.store import ObjectStore


class FilesProblemKind(StrEnum):
    """The kinds of problems that a files agent reports about a set."""

    ROOT_MISSING = "root-missing"  # a path or a volume is absent, or is another one; the stored files are kept
    UNREADABLE = "unreadable"  # these files are not protected
    TOO_FEW_WATCHES = "too-few-watches"  # commits do not wait for the folders without a watch
    MASS_CHANGE = "mass-change"  # many files were deleted or rewritten within a short time
    ENCRYPTED = "encrypted"  # files have lost their type or become random: a suspected attack
    LINK_OUT = "link-out"  # the files behind a link are not protected
    OPEN_FILE = "open-file"  # only from an earlier release, whose alert has to end
    BUSY_FILE = "busy-file"  # commits do not wait for a large file that changes all the time
    ROWS_WITHOUT_FILES = "rows-without-files"  # rows refer to files that the stores do not have
    LOOKUP_FAILS = "lookup-fails"  # the files that rows refer to were not looked up for a day
    RESTORE_INTERRUPTED = "restore-interrupted"  # `recover --files-later` has ended before its last file
    FAILING = "failing"  # nothing is stored now: the stores do not answer, or the agent's disk is full


def files_problem(kind: str, cause: str, remedy: str = "", *, count: int = 1) -> Finding:
    """Report a problem of a set. Its id is ``kind``: a `FilesProblemKind`, or one of a later version.

    An alert has only the kind and the ``count`` of the files, if the texts can name one (nameless_beacon.py).
    """
    is_critical = kind in {FilesProblemKind.FAILING, FilesProblemKind.ENCRYPTED}
    return Finding(kind, Severity.CRITICAL if is_critical else Severity.WARNING, cause, remedy, count=count)


def files_failure(error: ThreefoldError) -> Finding:
    """Report that nothing of a set is stored now because of this error."""
    return replace(
        files_problem(FilesProblemKind.FAILING, error.message, error.hint),
        explained_by=(Origin.STORES, Origin.LINE) if isinstance(error, Unavailable) else (),
    )


@dataclass(frozen=True, slots=True)
class RestoreLeft:
    """What `threefold recover --files-later` has yet to bring into a set.

    ``files`` and ``bytes`` are None until it has read the list of files. ``command`` continues it; "" if it is unknown.
    """

    running: bool
    files: int | None = None
    bytes: int | None = None
    command: str = ""


@dataclass(frozen=True, slots=True)
class BusyFile:
    """A file that changes all the time, and for which commits wait.

    ``exclude`` has the patterns that leave it out, and ``condition`` says in a clause when that does no harm.
    """

    path: str  # escaped
    bytes: int
    exclude: Sequence[str]
    condition: str


@dataclass(frozen=True, slots=True)
class SetStatus:
    """The state of one set of files, as its agent reports it. Times are ISO 8601 by the agent's clock, or "".

    - With ``waits``, the agent confirms a position only when this set's files are stored, except the pending ones.
      Otherwise the set is scanned, and a change is stored within ``scan_seconds``, which is the pause plus the measured
      time of a scan.
    - ``files`` and ``bytes`` count what is stored. The ``pending_*`` fields describe changes that commits do not wait
      for, and that are not stored yet.
    - ``store_seconds`` is the longest measured time from a recent change until it was stored.
    - ``accepted`` has the gaps that the settings accept. ``notes`` has advice, and why a lookup of rows has failed; a
      note changes no state.
    - The next agent continues with ``missing_files`` and ``lookup_fails_since`` (protect/files/rows/row_findings.py).
    """

    name: str
    path: str
    waits: bool
    starting: bool = False  # the first scan of this start is not finished
    scan_seconds: float = 0.0
    store_seconds: float = 0.0
    files: int = 0
    bytes: int = 0
    pending_files: int = 0
    pending_bytes: int = 0
    pending_since: str = ""
    pending_paths: tuple[str, ...] = ()  # the first few, escaped
    first_copy: bool = False  # the pending files were never stored
    problems: tuple[Finding, ...] = ()  # results of `files_problem`
    accepted: tuple[str, ...] = ()
    notes: tuple[str, ...] = ()
    watches: int = 0  # the folders that need an inotify watch; 0 if they are not counted
    has_fanotify: bool = False  # the agent watches the other folders with fanotify
    missing_files: int = 0  # those that rows refer to and that the stores lack, also if that is accepted
    lookup_fails_since: str = ""
    restore: RestoreLeft | None = None  # the state of an unfinished restore
    busy_files: tuple[BusyFile, ...] = ()  # the largest few


@dataclass(frozen=True, slots=True)
class AgentStatus:
    """What a files agent reports about itself and its sets in its beacon.

    ``state`` is running, waiting (``reason`` says for what), or stopped. ``at`` is ISO 8601 in UTC. ``stored_to`` is
    the last position of a connection to the primary that has ended, once everything is stored.

    While uploads take long, ``line_rate`` has their bytes per second to all stores together. ``awaited_bytes`` have to
    cross the line before the waiting commits return, both copies counted. Both are 0 unless bytes arrive.

    ``generation`` is that of the membership with which the agent has started.
    """

    standby: str
    host: str
    pid: int
    at: str
    state: str
    reason: str = ""
    sets: tuple[SetStatus, ...] = ()
    stored_to: str = ""
    awaited_bytes: int = 0
    line_rate: int = 0
    generation: int = 0


BeaconSeen = tuple[AgentStatus | None, bool]  # as `find_agent` returns it


@dataclass(frozen=True, slots=True)
class WantedSet:
    """A set of files as the settings name it. ``waits`` means that commits are meant to wait for it."""

    name: str
    path: str
    standby: str
    waits: bool
    exclude: tuple[str, ...] = ()


def beacon_of(standby: str) -> Beacon[AgentStatus]:
    """Return the beacon of the files agent with this standby name."""
    return Beacon(
        f"beacons/files-{standby}",
        DocumentFormat("files beacon"),
        _status,
        to_stored=_agent_record,
        order=attrgetter("at"),
        certainty=Certainty.ONE_COPY,
    )


async def write_agent(stores: Mapping[str, ObjectStore], status: AgentStatus, keyring: Keyring, clock: Clock) -> bool:
    """Write a files agent's beacon to the stores, and return whether two of them accepted it."""
    return await beacon_of(status.standby).publish(stores, status, keyring, clock)


async def find_agent(
    stores: Mapping[str, ObjectStore], keyring: Keyring, standby: str
) -> tuple[AgentStatus | None, bool]:
    """Return the newest beacon of the files agent ``standby`` or None, and whether that answer is certain.

    It is certain if a beacon was read, or if two stores have none.
    """
    copies = await beacon_of(standby).read(stores, keyring)
    return copies.newest, copies.is_known


def set_record(status: SetStatus) -> dict[str, Any]:
    """Return the fields of a set's status, as the beacon and `threefold status --json` name them."""
    problems = [
        {"kind": each.id, "message": each.cause, "hint": each.remedy, FACTS: facts_record(each)}
        for each in status.problems
    ]
    return asdict(status) | {"problems": problems}


def _agent_record(status: AgentStatus) -> dict[str, Any]:
    return asdict(status) | {"sets": [set_record(each) for each in status.sets]}


def _problem_from(record: Mapping[str, Any], set_name: str) -> Finding:
    problem = files_problem(record["kind"], record["message"], record.get("hint", ""))
    # The facts of an earlier release's problem are found by the id that it has in the status.
    in_status = replace(problem, id=f"files/{set_name}/{problem.id}")
    return replace(with_facts(in_status, record.get(FACTS)), id=problem.id)


def _status(record: Mapping[str, Any]) -> AgentStatus:
    """Convert the JSON record of an agent's beacon into an `AgentStatus`, without fields of later versions."""
    return from_json(AgentStatus, record, sets=tuple(map(_set, record["sets"])))


def _set(record: Mapping[str, Any]) -> SetStatus:
    """Convert the JSON record of one set in an agent's beacon into a `SetStatus`."""
    problems = tuple(_problem_from(each, record["name"]) for each in record["problems"])
    return from_json(SetStatus, record, problems=problems)
