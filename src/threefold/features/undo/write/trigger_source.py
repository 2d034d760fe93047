"""Reads from a trigger's source what it writes, where a trial cannot show that (triggers.py). Pure."""

from __future__ import annotations

import re
from collections.abc import Iterable

from threefold.features.undo.merge import INSERTED, Columns
from threefold.features.undo.tables import Trigger, UserTable

_COMMENT = re.compile(r"--[^\n]*|/\*.*?\*/", re.DOTALL)
_NAME = r'(?:"(?:[^"]|"")+"|[\w$]+)'
_WRITE = re.compile(
    rf"\b(?:update|(?:insert|merge)\s+into)\s+(?:only\s+)?(?:{_NAME}\.)?({_NAME})([^;]*)", re.IGNORECASE
)
_DELETE = re.compile(rf"\bdelete\s+from\s+(?:only\s+)?(?:{_NAME}\.)?({_NAME})", re.IGNORECASE)
_ASSIGNED = re.compile(rf"(?:\bset\b|,)\s*(?:({_NAME})|\(([^()]*)\))\s*=", re.IGNORECASE)


def written_columns(trigger: Trigger, table: UserTable) -> Columns:
    """Guess from a trigger's source which columns of ``table`` it writes.

    They are the columns in a SET clause for the table. If the trigger's arguments name the table, the columns among
    these arguments count too, except the key.
    """
    names: set[str] = set()
    for target, rest in _WRITE.findall(_COMMENT.sub(" ", trigger.source)):
        if _unquoted(target) == table.relation:
            for single, several in _ASSIGNED.findall(rest):
                names.update(map(_unquoted, re.findall(_NAME, single or several)))
    if {table.relation, table.name} & set(trigger.arguments):
        names.update(set(trigger.arguments) - set(table.key))
    return frozenset(names & table.columns.keys())


def inserts_into(trigger: Trigger, table: UserTable) -> bool:
    """Tell whether the trigger's source has an INSERT or a MERGE into ``table``."""
    writes = _WRITE.finditer(_COMMENT.sub(" ", trigger.source))
    return any(_unquoted(each[1]) == table.relation and not each[0].lower().startswith("update") for each in writes)


def returns_after(table: UserTable, other: UserTable) -> bool:
    """Tell whether insert triggers require the rows of ``table`` to be inserted after those of ``other``.

    They do if a trigger of ``other`` inserts into ``table``, or if a trigger of ``table`` mentions ``other`` without
    inserting into it.
    """
    own, others = ([trigger for trigger in each.triggers if INSERTED in trigger.events] for each in (table, other))
    return any(inserts_into(trigger, table) for trigger in others) or any(
        other.relation in map(_unquoted, re.findall(_NAME, trigger.source)) and not inserts_into(trigger, other)
        for trigger in own
    )


def is_log(table: UserTable, writers: Iterable[UserTable]) -> bool:
    """Tell whether ``table`` looks like an audit log that the triggers of the tables ``writers`` keep.

    It does if these triggers only add rows to it, and it references none of the tables whose triggers do.
    """
    added = False
    for writer in writers:
        for trigger in writer.triggers if writer is not table else ():
            source = _COMMENT.sub(" ", trigger.source)
            if written_columns(trigger, table) or table.relation in map(_unquoted, _DELETE.findall(source)):
                return False
            if any(_unquoted(target) == table.relation for target, _ in _WRITE.findall(source)):
                if any(key.parent is writer for key in table.references):
                    return False
                added = True
    return added


def _unquoted(name: str) -> str:
    """Return an SQL identifier as PostgreSQL stores it: without its quotes, or else in lower case."""
    if name.startswith('"'):
        return name[1:-1].replace('""', '"')
    return name.encode().lower().decode()  # PostgreSQL folds only ASCII letters
