"""Says what a write does to the time stamps and the history that an application keeps without triggers. Pure."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

from threefold.features.undo.merge import NO_COLUMNS, Columns, TablePlan
from threefold.features.undo.results import WRITES, Outcome
from threefold.features.undo.write.stage import Stage

_STAMP_NAME: Final = re.compile(r"updat|modif|chang|edit(ed|_)|write_?date|stamp|version|revision", re.IGNORECASE)
_AUTHOR_NAME: Final = re.compile(r"(by|user|uid|_id)$", re.IGNORECASE)
_NAMED_COLUMNS: Final = 3


def application_notes(plans: Mapping[Stage, TablePlan], left_to_triggers: Mapping[Stage, Columns]) -> list[str]:
    """Return a note that the application's own history and time stamps miss this write, or [] if nothing is written.

    The note is given for every write, because a history cannot be recognised. It names the columns that look like time
    stamps, and says whether they were set back or are unchanged.
    """
    written = {stage: plan for stage, plan in plans.items() if any(plan.outcomes[each] for each in WRITES)}
    if not written:
        return []
    old: list[str] = []
    kept: list[str] = []
    for stage, plan in written.items():
        set_back = NO_COLUMNS.union(*set(plan.written.values()))
        for name in _stamps(stage):
            if name in set_back or plan.outcomes[Outcome.INSERTED_BACK]:
                old.append(f"{stage.table.name}.{name}")
            elif plan.written and name not in left_to_triggers[stage]:
                kept.append(f"{stage.table.name}.{name}")
    details = [f"{what}: {_listed(names)}" for what, names in (("set back", old), ("unchanged", kept)) if names]
    named = f" ({'; '.join(details)})" if details else ""
    note = (
        f"the application does not see this write: its own history gets no entry, and its own time stamps do not "
        f"advance{named}. Exports and caches that rely on them can keep the wrong values"
    )
    return [note]


def _stamps(stage: Stage) -> list[str]:
    """Return the time and number columns whose names suggest a mark of the last change, such as ``updated_at``.

    Columns that the table's triggers mention are omitted, and so are those that name an author.
    """
    triggers = " ".join(" ".join([each.source, *each.arguments]) for each in stage.table.triggers).lower()
    return [
        name
        for name in stage.writable
        if stage.table.columns[name].category in "DN" and _STAMP_NAME.search(name)
        if not (_AUTHOR_NAME.search(name) or name.lower() in triggers)
    ]


def _listed(names: list[str]) -> str:
    """Join the first three column names for a note, and add how many more there are."""
    more = f" and {len(names) - _NAMED_COLUMNS} more" if len(names) > _NAMED_COLUMNS else ""
    return ", ".join(names[:_NAMED_COLUMNS]) + more
