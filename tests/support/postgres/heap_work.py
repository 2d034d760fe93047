"""Statements that write the kinds of WAL records which the heap readers know."""

from __future__ import annotations

WORK = (
    "CREATE TABLE t (id int PRIMARY KEY, n int, body text); CREATE TABLE copied (id int)",
    "INSERT INTO t SELECT i, 0, repeat('x', i % 300) FROM generate_series(1, 1500) i",
    "COPY copied FROM PROGRAM 'seq 700'; COPY copied FROM PROGRAM 'seq 300'",
    "CHECKPOINT",
    "UPDATE t SET n = 1 WHERE id % 3 = 0; UPDATE t SET n = 2 WHERE id > 1490; DELETE FROM t WHERE id % 50 = 0",
    "SELECT pg_switch_wal()",
    "SELECT pg_logical_emit_message(true, 'long', repeat('y', 1200000))",
    "BEGIN; SAVEPOINT a; DELETE FROM t WHERE id = 1; SAVEPOINT b; DELETE FROM t; ROLLBACK TO b; COMMIT",
    "INSERT INTO t VALUES (2), (5000) ON CONFLICT (id) DO UPDATE SET n = 9",
    "CREATE TABLE p (k int) PARTITION BY LIST (k); CREATE TABLE p1 PARTITION OF p FOR VALUES IN (1)",
    "CREATE TABLE p2 PARTITION OF p DEFAULT; INSERT INTO p VALUES (1); UPDATE p SET k = 2",
    "BEGIN; SAVEPOINT a; DROP TABLE p; PREPARE TRANSACTION 'a'",
    "CHECKPOINT",
    "COMMIT PREPARED 'a'",
    "BEGIN; CREATE TABLE gone (body text); PREPARE TRANSACTION 'b'",
    "ROLLBACK PREPARED 'b'",
    "SELECT pg_replication_origin_create('o')",
    "SELECT pg_replication_origin_session_setup('o'); DELETE FROM t WHERE id = 4",
    "VACUUM t",
    "TRUNCATE t",
)
