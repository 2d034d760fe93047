"""Turns a seed into a history. Pure: a model of the server's objects lets it choose only steps that succeed."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from itertools import count, cycle
from random import Random

from tests.system.differential.history import (
    FOLDER,
    IRREVERSIBLE,
    MARKS,
    SNAPSHOTS,
    History,
    Kill,
    Kind,
    Layout,
    Step,
    Target,
    Trial,
    Way,
)

STORES = ("S1", "S2", "S3")
# The values at the first snapshot. A standby or a replay needs at least the primary's.
LIMITS = {
    "max_connections": 30,
    "max_prepared_transactions": 4,
    "max_locks_per_transaction": 64,
    "max_worker_processes": 8,
    "max_wal_senders": 10,
}
# Prepared and open transactions write only here, so that their locks hold up no other step, and no REINDEX.
LEDGER = 'CREATE TABLE IF NOT EXISTS ledger (entry text COLLATE "C" PRIMARY KEY)'
_TO_THE_END = (Way.OTHER_MACHINE, Way.EJECT, Way.FAILOVER)

_ACTIONS = 22
_RECOVERIES = 8
_DEFAULT = "pg_default"
_SETTINGS = {
    "work_mem": ("5MB", "9MB", "33MB"),
    "random_page_cost": ("1.1", "2.5"),
    "log_line_prefix": ("%m 'é' # %p ", "%t \\ [%p] "),
    "wal_compression": ("pglz", "off"),
    "shop.mode": ("open", "closed"),
}
_CHANGES = (
    "ALTER TABLE {table} ADD COLUMN c{n} int DEFAULT {n}",
    "ALTER TABLE {table} ALTER amount TYPE numeric USING amount + 1",
    "CREATE INDEX i{n} ON {table} (amount, id)",
    "CREATE INDEX i{n} ON {table} USING gin (to_tsvector('simple', left(note, 40)))",
    "COMMENT ON TABLE {table} IS 'version {n}'",
    "REINDEX TABLE {table}",
    "TRUNCATE {table}",
    "VACUUM FULL {table}",
    "VACUUM (FREEZE, ANALYZE) {table}",
)
_ROWS = (
    "UPDATE {table} SET amount = amount + {n} WHERE id % 3 = {n} % 3",
    "DELETE FROM {table} WHERE id % 4 = {n} % 4",
    "BEGIN; DELETE FROM {table}; ROLLBACK",
    "INSERT INTO {table} (note) SELECT string_agg(md5((i * {n})::text), '') FROM generate_series(1, 2000) i",
    "SELECT lo_from_bytea(0, 'object {n}')",
)
_INSERT = "INSERT INTO {table} (amount, note) SELECT i, md5((i + {n})::text) FROM generate_series(1, {rows}) i"


@dataclass
class _Database:
    tablespace: str = _DEFAULT
    tables: dict[str, str | None] = field(default_factory=dict)  # the tablespace; None: that of the database
    prepared: list[str] = field(default_factory=list)


class _Model:
    """Each public method appends steps, after those that create what it needs."""

    def __init__(self, rng: Random) -> None:
        self.steps: list[Step] = []
        self._rng = rng
        self._numbers = count(1)
        self._databases = {"postgres": _Database()}
        self._tablespaces: list[str] = []
        self._limits = dict(LIMITS)

    def add(self, kind: Kind, *arguments: str, database: str = "postgres") -> None:
        if kind in IRREVERSIBLE:
            self.steps.append(Step(Kind.MARK))
        self.steps.append(Step(kind, arguments, database))

    def rows(self) -> None:
        database, table = self._table()
        values = {"table": table, "n": next(self._numbers), "rows": self._rng.choice((1, 50, 3000))}
        statements = (each.format(**values) for each in (_INSERT, self._rng.choice(_ROWS)))
        self.add(Kind.ROWS, *statements, database=database)

    def ddl(self) -> None:
        database, table = self._table()
        statement = self._rng.choice(_CHANGES).format(table=table, n=next(self._numbers))
        if self._rng.random() < 0.15:
            del self._databases[database].tables[table]
            statement = f"DROP TABLE {table}"
        self.add(Kind.DDL, statement, database=database)

    def role(self) -> None:
        name = f"clerk{next(self._numbers)}"
        self.add(Kind.ROLE, f"CREATE ROLE {name} LOGIN PASSWORD '{name}'", f"ALTER ROLE {name} SET work_mem = '2MB'")

    def create_database(self) -> str:
        if len(self._databases) > 2:
            self.drop_database()
        name = next(each for each in ("shop", "archive") if each not in self._databases)
        tablespace = self._rng.choice([_DEFAULT, *self._tablespaces])
        strategy = self._rng.choice(("wal_log", "file_copy"))
        self.add(Kind.CREATE_DATABASE, f"CREATE DATABASE {name} STRATEGY {strategy} TABLESPACE {tablespace}")
        self._databases[name] = _Database(tablespace)
        self._create_table(name)
        return name

    def move_database(self) -> None:
        name = self._other_database()
        self._move_database(name, self._tablespace() if self._databases[name].tablespace == _DEFAULT else _DEFAULT)

    def drop_database(self) -> None:
        name = self._other_database()
        self._end_prepared(name)
        self.add(Kind.DROP_DATABASE, f"DROP DATABASE {name}")
        del self._databases[name]

    def create_tablespace(self) -> str:
        if len(self._tablespaces) > 1:
            self.drop_tablespace()
        name = next(each for each in ("fast", "slow") if each not in self._tablespaces)
        self.add(Kind.CREATE_TABLESPACE, f"CREATE TABLESPACE {name} LOCATION '{FOLDER}/{name}'")
        self._tablespaces.append(name)
        self._create_table(self._rng.choice(list(self._databases)), name)
        return name

    def move_tablespace(self) -> None:
        self.add(Kind.MOVE_TABLESPACE, self._tablespace(), f"moved{next(self._numbers)}")

    def drop_tablespace(self) -> None:
        tablespace = self._tablespace()
        for name, database in self._databases.items():
            if database.tablespace == tablespace:
                self._move_database(name, _DEFAULT)
            self._vacate(name, tablespace)
        self.add(Kind.DROP_TABLESPACE, f"DROP TABLESPACE {tablespace}")
        self._tablespaces.remove(tablespace)

    def move_table(self) -> None:
        self._move_table(*self._table(), self._tablespace())

    def prepare(self) -> None:
        name = self._rng.choice(list(self._databases))
        if sum(len(each.prepared) for each in self._databases.values()) >= LIMITS["max_prepared_transactions"]:
            self.end_prepared()
        entry = f"p{next(self._numbers)}"
        statements = ("BEGIN", f"INSERT INTO ledger VALUES ('{entry}')", f"PREPARE TRANSACTION '{entry}'")
        self.add(Kind.PREPARE, LEDGER, *statements, database=name)
        self._databases[name].prepared.append(entry)

    def end_prepared(self) -> None:
        for name in self._databases:
            self._end_prepared(name)

    def setting(self) -> None:
        name = self._rng.choice(list(_SETTINGS))
        # ALTER SYSTEM refuses the names of extensions that are not loaded.
        kind = Kind.EDIT_SETTINGS if "." in name else self._rng.choice((Kind.ALTER_SYSTEM, Kind.EDIT_SETTINGS))
        self.add(kind, name, self._rng.choice(_SETTINGS[name]))

    def access(self) -> None:
        self.add(Kind.EDIT_ACCESS, f"host all guest{next(self._numbers)} 127.0.0.1/32 reject")

    def limit(self) -> None:
        name = self._rng.choice(list(LIMITS))
        lower = self._limits[name] > LIMITS[name] and self._rng.random() < 0.5
        self._limits[name] = LIMITS[name] if lower else self._limits[name] + self._rng.randint(1, 20)
        self.add(Kind.LIMIT, name, str(self._limits[name]))

    def restart(self) -> None:
        self.add(self._rng.choice((Kind.RESTART, Kind.CRASH)))

    def snapshot(self) -> None:
        self.add(self._rng.choice((Kind.FULL_SNAPSHOT, Kind.SNAPSHOT, Kind.SNAPSHOT)))

    def mark(self) -> None:
        self.add(self._rng.choice((Kind.MARK, Kind.IDLE_MARK, Kind.BUSY_MARK)))
        self.rows()

    def restore_point(self) -> None:
        self.add(Kind.RESTORE_POINT, self._rng.choice(("release", "release", f"before import {next(self._numbers)}")))
        self.rows()

    def _table(self) -> tuple[str, str]:
        name = self._rng.choice(list(self._databases))
        if not self._databases[name].tables or self._rng.random() < 0.2:
            self._create_table(name)
        return name, self._rng.choice(list(self._databases[name].tables))

    def _create_table(self, name: str, tablespace: str | None = None) -> None:
        database, number = self._databases[name], next(self._numbers)
        table = f"t{number}"
        database.tables[table] = None if tablespace == database.tablespace else tablespace
        where = f" TABLESPACE {tablespace}" if tablespace else ""
        create = f"CREATE TABLE {table} (id serial PRIMARY KEY, amount bigint, note text){where}"
        self.add(Kind.DDL, create, _INSERT.format(table=table, n=number, rows=200), database=name)

    def _other_database(self) -> str:
        others = list(self._databases)[1:]
        return self._rng.choice(others) if others else self.create_database()

    def _tablespace(self) -> str:
        return self._rng.choice(self._tablespaces) if self._tablespaces else self.create_tablespace()

    def _move_table(self, name: str, table: str, tablespace: str) -> None:
        database = self._databases[name]
        database.tables[table] = None if tablespace == database.tablespace else tablespace
        self.add(Kind.MOVE_TABLE, f"ALTER TABLE {table} SET TABLESPACE {tablespace}", database=name)

    def _vacate(self, name: str, tablespace: str) -> None:
        database = self._databases[name]
        for table in [table for table, place in database.tables.items() if place == tablespace]:
            self._move_table(name, table, database.tablespace)

    def _move_database(self, name: str, tablespace: str) -> None:
        self._end_prepared(name)
        self._vacate(name, tablespace)  # PostgreSQL refuses a tablespace that has tables of the database
        self.add(Kind.MOVE_DATABASE, f"ALTER DATABASE {name} SET TABLESPACE {tablespace}")
        self._databases[name].tablespace = tablespace

    def _end_prepared(self, name: str) -> None:
        while self._databases[name].prepared:
            verb, entry = self._rng.choice(("COMMIT", "ROLLBACK")), self._databases[name].prepared.pop()
            self.add(Kind.END_PREPARED, f"{verb} PREPARED '{entry}'", database=name)


_WEIGHTS: dict[Callable[[_Model], object], float] = {
    _Model.rows: 3,
    _Model.ddl: 3,
    _Model.role: 0.5,
    _Model.create_database: 1,
    _Model.move_database: 1,
    _Model.drop_database: 1,
    _Model.create_tablespace: 1,
    _Model.move_tablespace: 0.5,
    _Model.drop_tablespace: 1,
    _Model.move_table: 1,
    _Model.prepare: 1.5,
    _Model.end_prepared: 0.5,
    _Model.setting: 1.2,
    _Model.access: 0.5,
    _Model.limit: 1,
    _Model.restart: 1,
    _Model.snapshot: 1.2,
    _Model.mark: 2,
    _Model.restore_point: 2,
}


def generate(seed: int) -> History:
    rng = Random(seed)
    model = _Model(rng)
    actions = rng.choices(list(_WEIGHTS), list(_WEIGHTS.values()), k=_ACTIONS)
    prune_at = rng.randrange(_ACTIONS // 2) if rng.random() < 0.4 else None
    model.rows()
    if rng.random() < 0.5:
        model.create_tablespace()
    model.add(Kind.FULL_SNAPSHOT)
    for number, action in enumerate(actions):
        action(model)
        if number == prune_at:
            model.snapshot()
            model.add(Kind.PRUNE)
    model.rows()
    model.add(Kind.IDLE_MARK)
    lost, ejected = rng.sample(STORES, 2)
    trials = tuple(_trials(rng, model.steps))
    layout, segment_mib, warm = rng.choice(list(Layout)), rng.choice((1, 1, 16)), rng.random() < 0.6
    trials = tuple(replace(each, reuse=each.way not in _TO_THE_END and rng.random() < 0.4) for each in trials)
    return History(seed, layout, segment_mib, warm, lost, ejected, tuple(model.steps), trials)


def _trials(rng: Random, steps: list[Step]) -> Iterator[Trial]:
    """The fail-over is last, because it writes to the stores."""
    ways = [way for way in Way if way not in _TO_THE_END]
    for (target, step), way in zip(_moments(rng, steps), cycle(rng.sample(ways, len(ways)))):
        kill = Kill(rng.randrange(4), round(rng.random() ** 3 * 0.3, 3)) if rng.random() < 0.35 else None
        yield Trial(way, target, step, rng.random() < 0.5, kill, rng.random() < 0.25)
    yield Trial(Way.OTHER_MACHINE, Target.END, len(steps) - 1, old_folders=False)
    for way in (Way.EJECT, Way.FAILOVER):
        yield Trial(way, Target.END, len(steps) - 1, rng.random() < 0.5)


def _moments(rng: Random, steps: list[Step]) -> list[tuple[Target, int]]:
    """The end, and one moment of each of some groups. Moments before an irreversible step come first."""
    end = len(steps) - 1
    pruned = max((number for number, step in enumerate(steps) if step.kind is Kind.PRUNE), default=0)
    marks = [number for number, step in enumerate(steps) if step.kind in MARKS and number >= pruned - 1]

    def group(kinds: frozenset[Kind] | set[Kind], *targets: Target) -> list[tuple[Target, int]]:
        return [(target, number) for number in marks if steps[number].kind in kinds for target in targets]

    first = [
        [(target, n) for n in marks[:-1] if steps[n + 1].kind is kind for target in (Target.TIME,) * 2 + (Target.LSN,)]
        for kind in sorted(IRREVERSIBLE)
    ]
    others = [
        group({Kind.RESTORE_POINT}, Target.NAME),
        group({Kind.IDLE_MARK}, Target.TIME),
        group({Kind.MARK, Kind.BUSY_MARK}, Target.TIME, Target.LSN),
        group(SNAPSHOTS, Target.LISTED_TIME, Target.LISTED_LSN),
        [(Target.EARLIEST, marks[0]), (Target.LISTED_END, end)],
    ]
    rng.shuffle(others)
    chosen = [(Target.END, end), *(rng.choice(each) for each in first + others if each)][:_RECOVERIES]
    return rng.sample(chosen, len(chosen))
