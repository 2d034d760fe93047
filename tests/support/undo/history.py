"""One random history: correct data, a wrong transaction, newer work, and an undo with a concurrent writer."""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from random import Random

import psycopg

from tests.support.undo.engine import Choice, Report
from tests.support.undo.history_check import Damage, UndoCheck, chosen_damage, find_damage, key_text, reused_keys
from tests.support.undo.history_schemas import SCHEMAS, State
from tests.support.undo.history_statements import Statements
from tests.support.undo.history_writer import ConcurrentWriter

Undo = Callable[[Choice, ConcurrentWriter], Awaitable[Report]]


def create_schemas(client: psycopg.Connection) -> None:
    client.execute(";".join(schema.sql for schema in SCHEMAS))


class History:
    """``engine``: an `Engine` or a `WholeCommand`. A failure has the seed and the history's SQL as a note."""

    def __init__(self, engine, seed: int) -> None:
        self._engine = engine
        self._client = engine.client
        self._random = Random(seed)
        self._schema = SCHEMAS[seed % len(SCHEMAS)]
        self._statements = Statements(self._schema, self._random)
        self._states: list[State] = []  # before each statement
        self._log = [f"-- seed {seed}, schema {self._schema.name}"]

    async def play(self, undo: Undo) -> Counter[str]:
        """Returns what has occurred, so that a test can show that its histories are not trivial."""
        try:
            damage = await self._prepare()
            return await self._undo(damage, self._choose(damage), undo)
        except Exception as error:
            error.add_note(";\n".join(self._log))
            raise

    async def _prepare(self) -> list[Damage]:
        statements, client = self._statements, self._client
        self._log.append(f"TRUNCATE {', '.join(self._schema.shapes)}; {statements.first_rows()}")
        client.execute(self._log[-1])
        statements.before = self._schema.read(client)
        self._begin_phase("wrong")
        damage: list[Damage] = []
        async with self._engine.recording():
            with client.transaction():
                while not damage:
                    for _ in range(self._random.randint(1, 8)):
                        self._change(max_rows=6, roll_back=self._random.random() < 0.15)
                    statements.after = self._schema.read(client)
                    damage = find_damage(self._schema, statements.before, statements.after)
        self._begin_phase("later")
        for _ in range(self._random.randint(0, 6)):
            self._change(max_rows=2)
        return damage

    async def _undo(self, damage: list[Damage], choice: Choice, undo: Undo) -> Counter[str]:
        self._log.append(f"-- {choice}")
        self._begin_phase("during")
        writer = ConcurrentWriter(self._client, self._schema, self._statements, self._random)
        try:
            report = await undo(choice, writer)
        finally:
            self._log += writer.log
            writer.finish()
        reused = reused_keys(self._schema, self._states + writer.states)
        UndoCheck(self._schema, chosen_damage(damage, choice), writer.states, writer.result).run(report, reused)
        seen = Counter(
            histories=1,
            concurrent_writes=len(writer.states) - 1,
            overlapped=len(writer.states) > 1,
            met_a_lock=writer.conflicts > 0,
        )
        for table in report["tables"]:
            seen.update({name: number for name, number in table.items() if isinstance(number, int)})
        return seen

    def _begin_phase(self, word: str) -> None:
        self._statements.word = word
        self._log.append(f"-- {word}")

    def _change(self, max_rows: int, *, roll_back: bool = False) -> None:
        """Runs a statement in a transaction of its own, or in a savepoint of the open one."""
        self._states.append(self._schema.read(self._client))
        statement = self._statements.change(self._states[-1], max_rows)
        with suppress(psycopg.IntegrityError), self._client.transaction(force_rollback=roll_back):
            self._client.execute(statement)
            self._log.append(f"-- rolled back: {statement}" if roll_back else statement)

    def _choose(self, damage: list[Damage]) -> Choice:
        remove_created = self._random.random() < 0.5
        if self._random.random() < 0.75:
            return Choice(remove_created=remove_created)
        shape = self._random.choice(damage).shape
        keys = [key_text(shape, each.before or each.after) for each in damage if each.shape is shape and shape.key]
        return Choice(shape.name, self._random.sample(keys, min(len(keys), self._random.randint(0, 3))), remove_created)
