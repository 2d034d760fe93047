"""The folder of a job: what was started, the command's JSON lines, and how it ended.

The runner holds the lock of the folder, and writes the end as its last step. A folder with neither was left by a runner
that was killed.
"""

from __future__ import annotations

import json
import os
import re
import shlex
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from datetime import datetime
from pathlib import Path
from typing import Any, Final, Literal

from threefold.kernel.disk import secret_file
from threefold.kernel.parsing.json_records import from_json

ID: Final = re.compile(r"[0-9a-f]{12}")
OUTPUT: Final = "output.jsonl"
LOG: Final = "log"
SETTLE: Final = "settle"  # the argument of a runner that replaces a killed one
CANCEL: Final = "cancel"
RUNNER: Final = "threefold.features.console.jobs.runner"  # it runs as a process, and imports the actions
ONLY_CONFIG: Final = "THREEFOLD_ROOT_JOBS_CONFIG"  # for a runner of root_jobs.py: the settings that it may use
_SWITCH: Final = "failover( --(to|until|reason)=[^ ]*| --(planned|yes|here|accept-loss))*"
ROOT_COMMANDS: Final = {  # the actions that need root, and their arguments; a blank within an argument counts as "_"
    "drill": "drill run( --plan=[^ ]*)?",
    "recover-application": "recover( --(to|into|port|history|set=listen_addresses)=[^ ]*"
    "| --(start|production|only-if-lost|files-later))*",
    "failover": _SWITCH,
    "continue-switch": _SWITCH,
}
_JOB: Final = "job.json"
_END: Final = "end.json"
_LOG_TAIL_BYTES: Final = 2000

Json = dict[str, Any]
State = Literal["done", "failed", "cancelled", "interrupted"]


@dataclass(frozen=True, slots=True)
class End:
    """How and when a job ended. ``left`` says why the clean-up failed."""

    state: State
    at: str
    exit_code: int | None = None
    left: str = ""


@dataclass(slots=True)
class JobOutput:
    """What a job's command has printed so far.

    ``steps`` holds the last progress line of each step. A command can have both a result and an error.
    """

    steps: list[Json] = field(default_factory=list)
    notes: list[Json] = field(default_factory=list)
    result: Json | None = None
    error: Json | None = None


@dataclass(frozen=True, slots=True)
class ConsoleJob:
    """One run of a console action, as its folder records it.

    ``link`` is set for a job that runs inside the console, and so has no runner. It is the path of the job's page,
    below the overview.
    """

    folder: Path
    action: str
    title: str
    arguments: list[str]
    config: str
    author: str
    started: str
    takes: str = ""
    runs_to_end: bool = False
    facts: Json = field(default_factory=dict)
    link: str = ""

    @property
    def id(self) -> str:
        return self.folder.name

    @property
    def command(self) -> str:
        return command_text(self.arguments, self.config)

    @property
    def is_cancelled(self) -> bool:
        return (self.folder / CANCEL).exists()

    def is_allowed_to_root(self, config: str) -> bool:
        words = " ".join(word.replace(" ", "_") for word in self.arguments)
        pattern = ROOT_COMMANDS.get(self.action)
        return self.config == config and pattern is not None and re.fullmatch(pattern, words) is not None

    def save(self) -> None:
        secret_file.replace(self.folder / _JOB, json.dumps({**asdict(self), "folder": None}))

    def end(self) -> End | None:
        found = _read(self.folder / _END)
        return from_json(End, found) if found else None

    def save_end(self, end: End) -> None:
        secret_file.replace(self.folder / _END, json.dumps(asdict(end)))

    def seconds(self, now: datetime) -> float:
        end = self.end()
        until = datetime.fromisoformat(end.at) if end else now
        return max(0.0, (until - datetime.fromisoformat(self.started)).total_seconds())

    def output(self) -> JobOutput:
        found = JobOutput()
        with suppress(FileNotFoundError), (self.folder / OUTPUT).open("rb") as lines:
            for line in lines:
                _add(found, _parse(line))
        return found

    def log_tail(self) -> str:
        """The end of what the command wrote to stderr."""
        with suppress(FileNotFoundError), (self.folder / LOG).open("rb") as log:
            log.seek(max(0, log.seek(0, os.SEEK_END) - _LOG_TAIL_BYTES))
            return log.read().decode(errors="replace").strip()
        return ""


def load_job(folder: Path) -> ConsoleJob | None:
    """Read the job that ``folder`` records, or return None if the job was never saved."""
    found = _read(folder / _JOB)
    return from_json(ConsoleJob, found, folder=folder) if found else None


def command_line(arguments: list[str], *options: str) -> list[str]:
    """The options go before ``--``, after which all is text."""
    at = arguments.index("--") if "--" in arguments else len(arguments)
    return [*arguments[:at], *options, *arguments[at:]]


def command_text(arguments: list[str], config: str) -> str:
    """The command that does the same in a terminal."""
    return shlex.join(["threefold", *command_line(arguments, "--config", config)])


def _add(output: JobOutput, line: Json) -> None:
    match line.get("type"):
        case "progress":
            continues = bool(output.steps) and all(
                output.steps[-1].get(key) == line.get(key) for key in ("step", "text")
            )
            output.steps[len(output.steps) - continues :] = [line]
        case "note":
            output.notes.append(line)
        case "result":
            output.result = line
        case "error":
            output.error = line


def _read(path: Path) -> Json:
    try:
        return _parse(path.read_bytes())
    except (FileNotFoundError, NotADirectoryError):
        return {}


def _parse(data: bytes) -> Json:
    """Parse a JSON object of a job's files. The result is empty for a line that is still being written."""
    with suppress(ValueError):
        found = json.loads(data)
        return found if isinstance(found, dict) else {}
    return {}
