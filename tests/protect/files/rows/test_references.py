"""The reference query of a set against a folder."""

from __future__ import annotations

import hashlib
import os
from contextlib import asynccontextmanager

import psycopg
import pytest
import pytest_asyncio

from tests.support.postgres.cluster import BOTH, cluster
from threefold.kernel.errors import BadInput
from threefold.protect.files.rows.references import Reference, ReferencedFolder, ReferenceFault, check_references

in_module = pytest.mark.asyncio(loop_scope="module")


@pytest_asyncio.fixture(scope="module", loop_scope="module", params=BOTH)
async def server(request):
    async with cluster(request.param) as running:
        await running.sql("""CREATE TABLE attachments (path text); INSERT INTO attachments VALUES ('Ada Lovelace');
            CREATE SEQUENCE numbers; CREATE ROLE reader; CREATE ROLE tenant; GRANT SELECT ON attachments TO tenant;
            ALTER TABLE attachments ENABLE ROW LEVEL SECURITY""")
        yield running


@pytest.fixture
def folder(tmp_path):
    (tmp_path / "set/a").mkdir(parents=True)
    (tmp_path / "set/a/é 1%").write_bytes(b"text")
    (tmp_path / "outside").write_bytes(b"text")
    return ReferencedFolder(tmp_path / "set", "/srv/files")


@asynccontextmanager
async def connected(server, role="none"):
    async with await psycopg.AsyncConnection.connect(server.dsn(), autocommit=True) as connection:
        await connection.execute(f"SET ROLE {role}")
        yield connection
        assert connection.info.transaction_status is psycopg.pq.TransactionStatus.IDLE


@in_module
@pytest.mark.parametrize(
    "checksum",
    [
        "md5(content) AS md5",
        "upper(md5(content)) AS md5",
        "encode(decode(md5(content), 'hex'), 'base64') AS md5",
        "sha256(content) AS sha256",
        "sha256(content)::text AS sha256",
        "rtrim(translate(encode(sha256(content), 'base64'), '+/', '-_'), '=') AS sha256",
        f"CASE content WHEN 'text' THEN '{hashlib.sha1(b'text').hexdigest()}' ELSE repeat('0', 40) END AS sha1",
        "NULL AS sha256, md5(content) AS md5",
    ],
)
async def test_each_form_of_a_checksum_tells_the_content_from_another(server, folder, checksum):
    query = f"SELECT 'a/é 1%' AS path, 4.0 AS size, {checksum} FROM unnest('{{text,next}}'::bytea[]) content;\n"
    async with connected(server) as connection:
        found = await check_references(connection, "uploads", query, folder)
        quick = await check_references(connection, "uploads", query, folder, checksums=False)
    assert (found.references, found.sizes, found.checksums, found.faults) == (2, 1, 1, {ReferenceFault.CHECKSUM: 1})
    assert quick.summary == "rows refer to 2 files; all are present, 2 compared by size and 0 by checksum"


@in_module
async def test_all_rows_are_counted_and_only_the_first_are_named(server, folder):
    query = """SELECT * FROM (VALUES ('a/é 1%', NULL, NULL), (NULL, 1, ''), ('', 1, ''), ('a/é 1%', 5, ''),
        ('a/é 1%', 4, 'none'), (E'Ada\\n', 1, '')) v (path, size, md5)
        UNION ALL SELECT n::text, 1, '' FROM generate_series(1, 2500) n -- and a comment"""
    async with connected(server) as connection:
        found = await check_references(connection, "uploads", query, folder)
        assert (await check_references(connection, "uploads", query, folder, limit=10)).references == 10
    assert found.summary == (
        "rows refer to 2,504 files: 2,501 missing, 1 with another size, 1 with an invalid checksum in the row"
    )
    assert found.examples[2:] == ["Ada\\n (missing)", "1 (missing)", "2 (missing)"]


@in_module
async def test_a_path_may_be_bytes(server, folder):
    (folder.root / os.fsdecode(b"\xff")).touch()
    async with connected(server) as connection:
        found = await check_references(connection, "uploads", "SELECT '\\xff'::bytea AS path", folder)
    assert (found.references, found.faults) == (1, {})


@in_module
@pytest.mark.parametrize(
    ("query", "role", "message"),
    [
        ("SELECT path AS name FROM attachments", "none", "no column `path`"),
        ("SELECT path, '' AS sha_1 FROM attachments", "none", "unknown column `sha_1`"),
        ("SELECT path, path FROM attachments", "none", "a column twice"),
        ("SELECT path FROM uploads", "none", 'relation "uploads" does not exist'),
        ("SELECT path, path AS size FROM attachments", "none", "InvalidTextRepresentation in a row"),
        ("SELECT nextval('numbers') AS path", "none", "read-only transaction"),
        ("DELETE FROM attachments RETURNING path", "none", "syntax error"),
        ("SELECT 1 AS path) q; COMMIT; DELETE FROM attachments; SELECT * FROM (SELECT 1", "none", "multiple commands"),
        ("SELECT path FROM attachments", "reader", "is denied"),
        ("SELECT path FROM attachments", "tenant", "row-level security"),
    ],
)
async def test_a_wrong_query_is_explained_without_a_value_and_changes_nothing(server, folder, query, role, message):
    async with connected(server, role) as connection:
        with pytest.raises(BadInput, match=message) as raised:
            await check_references(connection, "uploads", query, folder)
    assert "of uploads" in raised.value.message
    assert "Ada" not in raised.value.message
    assert await server.sql("SELECT FROM attachments")


@pytest.mark.parametrize(
    ("path", "fault"),
    [
        ("./a//../a/é 1%", None),
        ("relative/é 1%", None),
        ("absolute/é 1%", None),
        ("/srv/files/a/é 1%", None),
        ("a", ReferenceFault.MISSING),
        ("pipe", ReferenceFault.MISSING),
        ("a/é 1%/b", ReferenceFault.MISSING),
        ("../outside", ReferenceFault.OUTSIDE),
        ("/srv/files/../outside", ReferenceFault.OUTSIDE),
        ("{outside}", ReferenceFault.OUTSIDE),
        ("out", ReferenceFault.OUTSIDE),
        ("up/outside", ReferenceFault.OUTSIDE),
        ("loop", ReferenceFault.OUTSIDE),
        ("a\0", ReferenceFault.OUTSIDE),
    ],
)
def test_only_a_file_within_the_set_is_present(folder, path, fault):
    outside = folder.root.parent / "outside"
    for name, target in {
        "relative": "a",
        "absolute": "/srv/files/a",
        "out": outside,
        "up": "..",
        "loop": "loop",
    }.items():
        (folder.root / name).symlink_to(target)
    os.mkfifo(folder.root / "pipe")
    assert folder.examine(Reference(path.format(outside=outside).encode())) is fault
