"""Computes what the templates show of a job's JSON. Pure."""

from __future__ import annotations

import re
from datetime import UTC, datetime
from typing import Final, NamedTuple

from threefold.kernel.output.words import sentence
from threefold.ui.web.undo.backend import Json


class OutcomeText(NamedTuple):
    preview: str
    applied: str
    tone: str


def _unchanged(text: str, tone: str) -> OutcomeText:
    return OutcomeText(text, text, tone)


OUTCOMES: Final = {
    "updated_back": OutcomeText("to set back", "set back", "green"),
    "inserted_back": OutcomeText("to insert again", "inserted again", "green"),
    "removed": OutcomeText("to remove", "removed", "red"),
    "kept_newer": _unchanged("with newer work, which is kept", "blue"),
    "deleted_since": _unchanged("skipped: deleted since", "amber"),
    "key_taken": _unchanged("skipped: key or unique value taken", "amber"),
    "parent_gone": _unchanged("skipped: parent row gone", "amber"),
    "rejected": _unchanged("skipped: rejected by the database", "amber"),
    "erased": _unchanged("skipped: erased on request", "amber"),
    "created_kept": _unchanged("newly created, kept", "grey"),
    "already_back": _unchanged("already as before", "grey"),
}
_FILE_STATES: Final = {
    "restored": "restored",
    "restorable": "gone, but in the stores",
    "lost": "gone, and not in the stores",
    "different": "with other content, which is kept",
    "unknown": "not checked",
}
MAX_ROWS: Final = 1000  # for each table and outcome
_MORE_ROWS: Final = 100
_WRITES: Final = ("updated_back", "inserted_back", "removed")
_SKIPS: Final = ("deleted_since", "key_taken", "parent_gone", "rejected", "erased")
_MESSAGE_PART: Final = re.compile(r"`(?P<code>[^`]+)`|(?P<time>\d{4}-\d\d-\d\dT[\d:.]+Z)|(?P<text>\w+|.)", re.DOTALL)


def message_parts(message: str) -> list[tuple[str, str]]:
    """A message as a sentence, in parts of the kinds text, code and time. A leading identifier keeps its case."""
    text = f"{message}." if re.match(r"\w+[._]\S", message) else sentence(message)
    return [(part.lastgroup, part[part.lastgroup]) for part in _MESSAGE_PART.finditer(text) if part.lastgroup]


def totals(report: Json) -> dict[str, int]:
    """The rows of all tables that are written, that keep newer work, that are skipped, and that stay created."""
    groups = {"written": _WRITES, "newer": ("kept_newer",), "skipped": _SKIPS, "created": ("created_kept",)}
    return {name: sum(table[each] for table in report["tables"] for each in group) for name, group in groups.items()}


def outcome_groups(table: Json, *, applied: bool) -> list[Json]:
    """The outcomes that occur in a table, each with its count and its example rows."""
    return [
        {
            "label": text.applied if applied else text.preview,
            "tone": text.tone,
            "count": table[outcome],
            "writes": outcome in _WRITES,
            "examples": [row for row in table["examples"] if row["outcome"] == outcome],
        }
        for outcome, text in OUTCOMES.items()
        if table[outcome]
    ]


def file_groups(files: Json) -> list[Json]:
    """The states that occur among the files of a set, each with its count and its examples."""
    return [
        {"label": label, "count": files[state], "examples": [row for row in files["examples"] if row["state"] == state]}
        for state, label in _FILE_STATES.items()
        if files[state]
    ]


def left_out(report: Json) -> list[Json]:
    """List the rows that an undo leaves out, with a count and examples for each table and kind of change.

    An earlier build of the service reports none.
    """
    return [
        {
            "table": table["table"],
            "change": change,
            "count": table[change],
            "examples": [row for row in table["examples"] if row["change"] == change and (row["key"] or row["label"])],
        }
        for table in report.get("left_out", ())
        for change in ("deleted", "updated", "inserted")
        if table[change]
    ]


def with_more_rows(job: Json, shown: int) -> dict[str, str]:
    """The fields of the same preview with more rows. A restore keeps its moment, also if that was a time ago."""
    moment = {"to": job["result"]["at"]} if job["kind"] == "restore" else {}
    return {**job["fields"], **moment, "rows": str(_MORE_ROWS if shown < _MORE_ROWS else MAX_ROWS)}


def listed_changes(found: Json) -> list[Json]:
    """The transactions to show, the newest first. An earlier build of the service sends only the largest."""
    return list(found.get("listed") or sorted(found["transactions"], key=lambda each: each["at"], reverse=True))


def change_counts(table: Json) -> str:
    """Sum up a table's changes in words, such as ``1,200 updated, 3 deleted``."""
    parts = [f"{table[action]:,} {action}" for action in ("updated", "deleted", "inserted") if table[action]]
    return ", ".join([*parts, *(["emptied, dropped or rewritten"] if table["replaced"] else [])])


def newest_first(versions: list[Json]) -> list[Json]:
    """The versions of a row, each with the values of the previous one as ``before``."""
    earlier = [{}, *(version["values"] for version in versions)]
    return [{**version, "before": before} for version, before in zip(versions, earlier, strict=False)][::-1]


def utc(moment: str) -> str:
    """A time for a browser without scripts. undo.js replaces it with the local time."""
    return datetime.fromisoformat(moment).astimezone(UTC).strftime("%Y-%m-%d %H:%M:%S UTC")
