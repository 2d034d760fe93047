"""What a recovery learns from the stored log about damage to rows. One server plays all cases, each in a table."""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace
from unittest.mock import patch

import psycopg
import pytest

from tests.support.sites.protect_process import site
from tests.support.waiting import forever
from threefold.features.undo import watcher_beacon
from threefold.features.undo.log.stored_evidence import last_mass_change, read_log_evidence
from threefold.features.undo.watcher_beacon import Alert, WatchState, write_state
from threefold.kernel.output.progress import NoProgress
from threefold.recover.attack.log_evidence import Harm

RANDOM, DESTROYED, EDITED = Harm
MD5 = "md5(random()::text)"
WORDS = "(SELECT string_agg(initcap(to_char(date '2020-01-01' + (random() * 999)::int + id, 'FMday month J')), ' ') "
FUNCTIONS = f"""
CREATE FUNCTION noise(size int) RETURNS bytea LANGUAGE sql AS
    $$ SELECT substr(string_agg(decode({MD5}, 'hex'), ''), 1, size) FROM generate_series(0, size / 16) $$;
CREATE FUNCTION words(id int, count int) RETURNS text LANGUAGE sql AS
    $$ SELECT {WORDS} FROM generate_series(1, count)) $$;
"""
COLUMNS = "(id int PRIMARY KEY, name text, uid uuid, note text, token text, body bytea, at timestamptz DEFAULT now())"
ROWS = f"SELECT id, 'Customer ' || id, {MD5}::uuid, words(id, 1 + id % 9), {MD5}, convert_to(words(id, 2), 'UTF8')"


def fill(first: int, last: int) -> str:
    return f"INSERT INTO @ {ROWS} FROM generate_series({first}, {last}) id"


def each_row(statement: str, rows=range(1, 101)) -> list[str]:
    return [statement.replace("#", str(number)) for number in rows]


def case(harm, *statements, rows=120, before=(), setup=""):
    """``before`` is ordinary work. The mass change has to begin with the first of ``statements``. @ is the table."""
    created = f"CREATE TABLE @ {COLUMNS}; {fill(1, rows)}; {setup}" if rows else setup
    return harm, created, before, statements


LARGE = "UPDATE @ SET note = words(id, 600)"
PARTITIONED = f"""CREATE TABLE @ {COLUMNS} PARTITION BY RANGE (id);
    CREATE TABLE @_1 PARTITION OF @ FOR VALUES FROM (0) TO (30); CREATE TABLE @_2 PARTITION OF @ DEFAULT;
    {fill(1, 120)}"""
CASES = {
    "hex": case(RANDOM, f"UPDATE @ SET name = {MD5}", before=["UPDATE @ SET name = 'Ann' WHERE id = 1"]),
    "base64": case(RANDOM, "UPDATE @ SET note = 'ENC:' || encode(noise(length(note) + 40), 'base64')"),
    "raw": case(RANDOM, "UPDATE @ SET body = noise(length(body) + 60)"),
    "grows_large": case(RANDOM, "UPDATE @ SET note = encode(noise(3000), 'hex')"),
    "was_large": case(RANDOM, "UPDATE @ SET note = encode(noise(9000), 'base64')", rows=20, setup=LARGE),
    "tiny": case(RANDOM, f"UPDATE @ SET name = {MD5}", rows=4),
    "replaced": case(
        RANDOM, f"WITH d AS (DELETE FROM @ RETURNING *) INSERT INTO @ SELECT id, {MD5}, uid, note, token, body FROM d"
    ),
    "by_row": case(
        RANDOM,
        *each_row(f"UPDATE @ SET name = {MD5} WHERE id = #", range(110, 20, -1)),
        before=[*each_row(f"UPDATE @ SET token = {MD5} WHERE id = #", range(1, 9)), "CHECKPOINT"],
    ),
    "all_rewritten": case(None, "VACUUM FULL pg_class, pg_attribute, all_rewritten"),
    "by_row_after_rewrite": case(
        RANDOM, *each_row(f"UPDATE @ SET name = {MD5} WHERE id = #"), before=["VACUUM FULL @"]
    ),
    "new_table": case(
        RANDOM,
        f"UPDATE @ SET name = {MD5}",
        rows=0,
        before=[f"CREATE TABLE @ {COLUMNS}", "COPY @ (id, name) FROM PROGRAM 'seq 300 | sed \"s/.*/&\\tName &/\"'"],
    ),
    "new_type": case(RANDOM, "ALTER TABLE @ ALTER name TYPE bytea USING noise(length(name) + 66)"),
    "refilled": case(
        RANDOM,
        f"TRUNCATE @; INSERT INTO @ SELECT id, {MD5}, uid, note, token, body FROM @_copy",
        before=["CREATE TEMP TABLE @_copy AS SELECT * FROM @"],
    ),
    "sampled": case(
        RANDOM,
        f"UPDATE @ SET name = CASE WHEN id > 21000 THEN {MD5} ELSE name END",
        rows=0,
        setup="CREATE TABLE @ AS SELECT id, 'Customer ' || id AS name FROM generate_series(1, 30000) id",
    ),
    "in_savepoint": case(RANDOM, f"BEGIN; SAVEPOINT a; UPDATE @ SET name = {MD5}; RELEASE a; COMMIT"),
    "dropped": case(DESTROYED, "DROP TABLE @", before=["VACUUM FULL @"]),
    "renamed": case(DESTROYED, "DROP TABLE @_old", before=[fill(121, 121), "ALTER TABLE @ RENAME TO @_old"]),
    "dropped_tiny": case(DESTROYED, "DROP TABLE @", rows=2),
    "truncated": case(DESTROYED, "TRUNCATE @"),
    "deleted": case(DESTROYED, "DELETE FROM @", before=["DELETE FROM @ WHERE id < 20"]),
    "deleted_small": case(DESTROYED, "DELETE FROM @", rows=12),
    "deleted_by_row": case(DESTROYED, *each_row("DELETE FROM @ WHERE id = #"), before=["DELETE FROM @ WHERE id > 105"]),
    "partitioned": case(DESTROYED, "DROP TABLE @", rows=0, setup=PARTITIONED),
    "upper": case(EDITED, "UPDATE @ SET name = upper(name)"),
    "backfill": case(EDITED, f"UPDATE @ SET extra = {MD5}", before=["ALTER TABLE @ ADD extra text"]),
    "backfill_between": case(EDITED, f"UPDATE @ SET token = {MD5}", setup="UPDATE @ SET token = NULL"),
    "uuids": case(EDITED, "UPDATE @ SET uid = gen_random_uuid(), note = NULL"),
    "new_tokens": case(EDITED, f"UPDATE @ SET token = {MD5}, at = now()"),
    "appended": case(EDITED, "UPDATE @ SET note = note || words(id, 150)"),
    "cleaned": case(EDITED, "DELETE FROM @ WHERE id % 5 < 2", rows=200),
    "old_partition": case(EDITED, "DROP TABLE @_1", rows=0, setup=PARTITIONED),
    "reloaded": case(EDITED, f"TRUNCATE @; {fill(1, 120)}"),
    "scratch": case(EDITED, "DROP TABLE @", rows=0, before=[f"CREATE TABLE @ {COLUMNS}", fill(1, 200)]),
    "dropped_empty": case(EDITED, "DROP TABLE @", setup="DELETE FROM @"),
    "web_sessions": case(EDITED, "DELETE FROM @"),
    "rewritten": case(
        None,
        *("VACUUM FULL @", "CLUSTER @ USING @_pkey", "REINDEX TABLE @", "ALTER TABLE @ ALTER id TYPE bigint"),
        *("ALTER TABLE @ ADD other uuid DEFAULT gen_random_uuid()", f"ALTER TABLE @ ADD hash text DEFAULT {MD5}"),
    ),
    "viewed": case(
        None,
        *("REFRESH MATERIALIZED VIEW @_m", "DROP MATERIALIZED VIEW @_m"),
        setup="CREATE MATERIALIZED VIEW @_m AS SELECT * FROM @",
    ),
    "unlogged": case(None, "TRUNCATE @", "DROP TABLE @", setup="ALTER TABLE @ SET UNLOGGED"),
    "temporary": case(None, "CREATE TEMP TABLE @_t AS SELECT * FROM @", "TRUNCATE @_t", "DROP TABLE @_t"),
    "imported": case(None, fill(200, 2000)),
    "rolled_back": case(None, f"BEGIN; UPDATE @ SET name = {MD5}; DROP TABLE @; ROLLBACK"),
    "tokens": case(None, *each_row(f"UPDATE @ SET token = {MD5}, at = now() WHERE id = #")),
    "hashed_later": case(
        None,
        *(
            statement
            for number in range(200, 270)
            for statement in (fill(number, number), f"UPDATE @ SET name = {MD5} WHERE id = {number}")
        ),
    ),
    "jobs": case(None, fill(2, 100), *each_row("DELETE FROM @ WHERE id = #"), rows=1),
    "one_forgotten": case(None, f"UPDATE @ SET name = {MD5}, note = NULL WHERE id = 1"),
    "ignored": case(None, "DROP TABLE @"),
}
PGCRYPTO = {
    "pgp": case(RANDOM, "UPDATE @ SET body = pgp_sym_encrypt_bytea(body, 'k')"),
    "pgp_text": case(RANDOM, "UPDATE @ SET name = pgp_sym_encrypt(name, 'k')::text"),
    "pgp_armour": case(RANDOM, "UPDATE @ SET name = armor(pgp_sym_encrypt(name, 'k'))"),
    "aes": case(RANDOM, "UPDATE @ SET name = encode(encrypt(name::bytea, 'k', 'aes'), 'base64')"),
}


async def _value(link, query):
    return (await (await link.execute(query)).fetchone())[0]


async def _play(link, cases):
    """Returns for each case the commit time of its first statement, as PostgreSQL has recorded it."""
    times = {}
    for name, (_, _, before, statements) in cases.items():
        for number, statement in enumerate((*before, *statements)):
            await link.execute(statement.replace("@", name))
            if number == len(before):
                times[name] = await _value(link, "SELECT timestamp FROM pg_last_committed_xact()")
    return times


@pytest.mark.parametrize(
    ("major", "compression"),
    [
        (18, "off"),
        *(pytest.param(15, each, marks=[pytest.mark.postgres15, pytest.mark.slow]) for each in ("pglz", "lz4")),
    ],
)
async def test_the_log_tells_damage_from_ordinary_work(major, compression) -> None:
    settings = {"wal_compression": compression, "track_commit_timestamp": "on", "autovacuum": "off"}
    settings |= {"synchronous_commit": "local", "wal_level": "logical" if compression == "lz4" else "replica"}
    cases = CASES | (PGCRYPTO if major == 15 else {})  # the bundled PostgreSQL lacks the extension
    async with site(major, settings=settings) as here:
        here.configure(more='[alerts]\nignore = ["ignored"]\n')
        await here.protect()
        async with await psycopg.AsyncConnection.connect(here.primary.dsn(), autocommit=True) as link:
            await link.execute(FUNCTIONS + "CREATE EXTENSION pgcrypto" * (major == 15))
            await link.execute("SELECT setseed(0)")
            await link.execute("CREATE TABLE shop_rows AS SELECT generate_series(1, 5)")
            for name, (_, created, _, _) in cases.items():
                await link.execute(created.replace("@", name))
            await link.execute("VACUUM FULL pg_class, pg_statistic")
            await link.execute("CREATE DATABASE shop")
            async with await psycopg.AsyncConnection.connect(here.primary.dsn(dbname="shop"), autocommit=True) as shop:
                await shop.execute("CREATE TABLE orders AS SELECT generate_series(1, 5)")
            await here.done("snapshot")
            since = await _value(link, "SELECT now()")
            times = await _play(link, cases)
            await link.execute("CREATE DATABASE trial")
            await link.execute("DROP DATABASE trial")
            await link.execute("DROP DATABASE shop")
            quiet = await _value(link, "SELECT now()")
            await link.execute("ANALYZE; SELECT pg_logical_emit_message(true, 'threefold', '')")
            await link.execute("INSERT INTO shop_rows VALUES (6)")
            save = await _value(link, "SELECT timestamp FROM pg_last_committed_xact()")
        await here.whole(waiting_bytes=0)
        await here.caught_up()

        async with here.parts() as parts:
            evidence = await read_log_evidence(parts, since, NoProgress())
            *changes, trial, shop = evidence.changes
            found = [
                (each.text.partition(":")[0].removeprefix("public.").removesuffix("_old"), each.harm)
                for each in changes
            ]
            expected = [(name, harm) for name, (harm, *_) in cases.items() if harm]
            assert found == expected, str(sorted(set(found) ^ set(expected)))
            assert [each.at for each in changes] == [times[name] for name, _ in found]
            assert (evidence.since, changes[5].text) == (since, "public.tiny: 4 updated")
            assert (trial.harm, shop.harm, shop.text) == (EDITED, DESTROYED, "database shop: truncated or dropped")
            assert list(evidence.saves) == sorted(evidence.saves)

            late = await read_log_evidence(parts, quiet, NoProgress())
            microseconds = (save - datetime(1970, 1, 1, tzinfo=UTC)) // timedelta(microseconds=1)
            assert (list(late.saves), late.changes) == ([microseconds], []), str(late.changes)

            await _check_with_fewer_stores(here, parts, since, evidence)

        if major == 15:
            here.destroy_primary()
            await here.recover("--to", (shop.at - timedelta(microseconds=1)).isoformat())
            assert await here.primary.sql("SELECT count(*) FROM orders", dbname="shop") == [(5,)]
            assert not await here.primary.sql("SELECT FROM pg_database WHERE datname = 'trial'")


async def _check_with_fewer_stores(here, parts, since, evidence) -> None:
    assert await last_mass_change(parts) is None
    alert = Alert("1", 1, since.isoformat(), "shop", 1, [], "rows", "", "")
    assert await write_state(parts.stores, WatchState("", alerts=[alert]), parts.keyring, parts.clock)
    silent = replace(parts, stores={**parts.stores, "S3": SimpleNamespace(read=lambda _: forever())})
    with patch.object(watcher_beacon, "_BEACON", replace(watcher_beacon._BEACON, timeout_s=None)):
        assert await last_mass_change(silent) == since
    here.stores["S3"].kill()
    assert (await last_mass_change(parts, only="S1"), await last_mass_change(parts, only="S3")) == (since, None)
    assert await read_log_evidence(parts, since, NoProgress()) == evidence
    alone = await read_log_evidence(parts, since - timedelta(days=1), NoProgress(), only="S1")
    assert since - timedelta(minutes=1) < alone.since < since
    assert alone.changes == evidence.changes
