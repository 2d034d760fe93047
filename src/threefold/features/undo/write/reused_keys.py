"""Finds the staged rows whose own key, or whose parent's key, belongs to another row now: a *stranger*.

A live row is no stranger if the log shows that it continues the past row (log/row_lives.py). Nor is it if it has all
the values of that row and no stranger as a parent, as when it was entered again by hand.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import replace

from threefold.features.undo.log.row_lives import LaterLog
from threefold.features.undo.row_pairs import address, parse_tid
from threefold.features.undo.tables import ForeignKey
from threefold.features.undo.write import statements
from threefold.features.undo.write.live_rows import LiveRows, references
from threefold.features.undo.write.stage import StageTable, among

Lineage = Mapping[StageTable, Mapping[int, int]]  # the stages of past rows, with each row's number by its address
Taken = dict[StageTable, set[int]]  # past rows whose value in the stage's ``key`` another row has, or none


async def find_strangers(live: LiveRows, stages: Sequence[StageTable], lineage: Lineage, log: LaterLog) -> None:
    """Fill in ``orphans`` and ``replaced`` of the ``stages``."""
    strangers, alike = await _other_rows(live, lineage, log)

    async def below_strangers(stage: StageTable, key: ForeignKey) -> set[int]:
        """Return the rows of ``stage`` whose former parent by ``key`` has lost its key to a stranger."""
        for parent, rows in strangers.items():
            if parent.table is key.parent and set(parent.key) == set(key.columns.values()) and stage.has(key.columns):
                query = f"""SELECT c.n FROM {stage.sql} c, {parent.sql} p
                    WHERE {among(rows, "p")} AND {references(key, stage, parent, StageTable.before)}"""
                return set(await live.session.column(query))
        return set()

    links = [(past, key) for past in alike for key in past.table.references]
    known = 0
    while known != (known := sum(map(len, strangers.values()))):  # one pass for each generation
        for past, key in links:
            below = await below_strangers(past, key)
            strangers[past] |= alike[past] & below
    for stage in stages:
        stage.orphans = {key: rows for key in stage.table.references if (rows := await below_strangers(stage, key))}
        if not stage.key_changed:
            itself = ForeignKey("", stage.table, stage.table, {name: name for name in stage.key})
            stage.replaced = await below_strangers(stage, itself) - stage.paired


async def _other_rows(live: LiveRows, lineage: Lineage, log: LaterLog) -> tuple[Taken, Taken]:
    """Return the past rows whose key a row with another origin has: with other values, and with the same ones.

    The log is read only if some values differ. The lock keeps the live rows from losing their keys meanwhile.
    """
    holders = []
    differing: Taken = defaultdict(set)
    for past, numbers in lineage.items():
        keys = {frozenset(key.columns.values()) for key in past.table.referrers} | {frozenset(past.key)}
        facts = f"pg_relation_filenode(t.tableoid), t.ctid, {statements.equals(past, past.writable, past.before)}"
        lock = "KEY SHARE" if "UPDATE" in past.table.privileges else ""
        for keyed in [replace(past, key=tuple(columns)) for columns in keys if columns and past.has(columns)]:
            found = await live.read(keyed, numbers.values(), f"concat_ws(' ', {facts})", lock)
            differing[keyed] = set(numbers.values()) - found.keys()  # a stranger may still take their keys
            for then, row in numbers.items():
                if row in found:
                    file, tid, equal = found[row].split()
                    holders.append((keyed, row, (then, address(int(file), parse_tid(tid.encode()))), equal == "t"))
    alike: Taken = defaultdict(set)
    if not all(equal for *_, equal in holders):
        await live.session.configure({"idle_in_transaction_session_timeout": "0"}, local=True)
        same = await log.same_rows({pair for _, _, pair, _ in holders})
        for keyed, row, pair, equal in holders:
            if pair not in same:
                (alike if equal else differing)[keyed].add(row)
    return differing, alike
