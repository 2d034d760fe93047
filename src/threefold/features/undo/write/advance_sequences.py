"""Moves sequences past the returned rows. After TRUNCATE ... RESTART IDENTITY they would repeat their numbers."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from typing import Final, NamedTuple

from threefold.features.undo.tables import INTEGERS
from threefold.features.undo.undo_session import UndoSession
from threefold.features.undo.write.stage import StageTable, among
from threefold.kernel.output.sql_text import literal

_SEQUENCES: Final = """
    SELECT attname, seqrelid::regclass::text, seqmax, has_sequence_privilege(seqrelid, 'UPDATE'),
           CASE WHEN has_sequence_privilege(seqrelid, 'SELECT, USAGE')
                THEN coalesce(pg_sequence_last_value(seqrelid), 0) END
    FROM pg_depend JOIN pg_sequence ON seqrelid = objid
    JOIN pg_attribute ON attrelid = refobjid AND attnum = refobjsubid
    WHERE classid = 'pg_class'::regclass AND refobjid = $1 AND seqincrement > 0 AND NOT seqcycle"""


class Behind(NamedTuple):
    """A sequence that is behind ``highest``, the highest number in the returned rows.

    ``statement`` is the SQL that its owner has to run, or "" if this role may move the sequence itself.
    """

    name: str
    highest: int
    statement: str


async def advance_sequences(
    session: UndoSession, stage: StageTable, rows: Collection[int], *, emptied: bool, apply: bool
) -> list[Behind]:
    """Move the table's sequences past the highest numbers in the returned ``rows``, and return those that were behind.

    A sequence is not rolled back, so it is moved only with ``apply``, and not in a preview. A sequence that this role
    cannot read counts as behind only if the table was ``emptied``.
    """
    found = []
    for name, sequence, limit, may_set, last in await session.rows(_SEQUENCES, stage.table.oid) if rows else ():
        if name not in stage.places or stage.table.columns[name].type not in INTEGERS or (last is None and not emptied):
            continue
        highest = await session.value(f"SELECT max({stage.before(name)}::int8) FROM {stage.sql} s WHERE {among(rows)}")
        if highest is None or not (last or 0) < highest <= limit:
            continue
        statement = f"SELECT setval({literal(sequence)}, greatest({highest}, nextval({literal(sequence)})))"
        if may_set and apply:
            await session.run(statement)
        found.append(Behind(sequence, highest, "" if may_set else statement))
    return found


def sequence_notes(sequences: Sequence[Behind]) -> Iterator[str]:
    """Yield the report's notes on the sequences that are moved, and on those that their owner has to move."""
    if moved := ", ".join(f"{each.name} past {each.highest}" for each in sequences if not each.statement):
        yield f"sequences are moved past the highest returned number: {moved}"
    if statements := " ".join(f"{each.statement};" for each in sequences if each.statement):
        yield f"if sequences were restarted, INSERTs will fail until their owner runs: {statements}"
