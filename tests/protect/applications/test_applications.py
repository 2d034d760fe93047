"""Each preset is recognised by its tables, and its query gives the paths that the application's source computes."""

from __future__ import annotations

from typing import Any

from tests.support.docs.pages import table_rows
from tests.support.postgres.cluster import PASSWORD, cluster
from threefold.postgres.sql import read_only_session
from threefold.protect.applications.known_applications import Application, presets
from threefold.protect.applications.recognition import application_in, recognise

MD5 = "900150983cd24fb0d6963f7d28e17f72"
SHA1 = "a9993e364706816aba3e25717850c26c9cd0d89d"
SHA256 = "ab7681d1a41774c41f12ddb6796ee19ea7e7c780a3227936c507cfbfe946afb9"
# The columns that each query reads, with rows that it has to leave out.
ROWS = {
    "odoo": f"""CREATE TABLE ir_attachment (store_fname, file_size, checksum) AS
        VALUES ('a9/{SHA1}', 3, '{SHA1}'), (NULL, 0, NULL), ('s3://elsewhere/a9', 3, '{SHA1}')""",
    "twenty": """CREATE TABLE application (id, "universalIdentifier") AS VALUES (1, 'app');
        CREATE TABLE file ("workspaceId", "applicationId", path, size, status, "deletedAt") AS VALUES
        ('w', 1, 'attachment/a.pdf', 3, 'UPLOADED', NULL), ('w', 1, 'b', 3, 'PENDING', NULL),
        ('w', 1, 'c', 3, 'UPLOADED', now())""",
    "chatwoot": """CREATE TABLE active_storage_attachments (blob_id) AS VALUES (1), (2);
        CREATE TABLE active_storage_blobs (id, key, byte_size, checksum, service_name) AS VALUES
        (1, 'abcdef', 3, 'kAFQmDzST7DWlj99KOF/cg==', 'local'), (2, 'g', 3, '', 'amazon'), (3, 'h', 3, '', 'local')""",
    "zammad": f"CREATE TABLE store_files (sha, provider) AS VALUES ('{SHA256}', 'File'), ('{SHA256}', 'DB')",
    "redmine": f"""CREATE TABLE attachments (disk_directory, disk_filename, filesize, digest) AS VALUES
        ('2026/12', 'a.pdf', 3, '{SHA256}'), (NULL, 'old.pdf', 3, md5('abc')), ('', 'older.pdf', 3, '')""",
    "django": "",
}
REFERENCES: dict[str, list[dict[str, Any]]] = {
    "odoo": [{"path": f"a9/{SHA1}", "size": 3, "sha1": SHA1}],
    "twenty": [{"path": "w/app/attachment/a.pdf", "size": 3}],
    "chatwoot": [{"path": "ab/cd/abcdef", "size": 3, "md5": MD5}],
    "zammad": [{"path": "fs/ab76/81d1/a4177/4c41f/12ddb67/96ee19e/a7e7c780a3227936c507cfbfe946afb9", "sha256": SHA256}],
    "redmine": [
        {"path": "2026/12/a.pdf", "size": 3, "sha256": SHA256, "md5": None},
        {"path": "old.pdf", "size": 3, "sha256": None, "md5": MD5},
        {"path": "older.pdf", "size": 3, "sha256": None, "md5": None},
    ],
    "django": [],
}


async def test_each_preset_is_recognised_and_its_query_names_its_files() -> None:
    assert presets().keys() == ROWS.keys() == REFERENCES.keys(), "each preset needs an entry in ROWS and in REFERENCES"
    async with cluster(18) as primary, read_only_session(primary.dsn()) as sql:
        await primary.sql("CREATE TABLE attachments ()")  # one table of Redmine is not Redmine
        assert await application_in(sql, "postgres") is None
        for name, preset in presets().items():
            tables = "".join(f'CREATE TABLE IF NOT EXISTS "{table}" ();' for table in preset.tables)
            await primary.sql(f'CREATE SCHEMA "App"; SET search_path = "App"; {ROWS[name]}; {tables}')
            found = await application_in(sql, "postgres")
            assert found == Application(preset, "postgres", "App")
            rows = [row for each in found.files if each.references for row in await sql.rows(each.references)]
            assert rows == REFERENCES[name]
            await primary.sql('DROP SCHEMA "App" CASCADE')


async def test_a_role_without_privileges_sees_every_database_that_admits_it() -> None:
    async with cluster(18, all_databases=True) as primary:
        for statement in (
            "CREATE DATABASE shop",
            "CREATE DATABASE closed",
            "REVOKE CONNECT ON DATABASE closed FROM PUBLIC",
            f"CREATE ROLE plain LOGIN PASSWORD '{PASSWORD}'",
        ):
            await primary.sql(statement)
        await primary.sql("CREATE TABLE django_migrations ()", dbname="shop")
        found = await recognise(primary.dsn(user="plain"))
    assert found.applications == (Application(presets()["django"], "shop"),)
    assert found.unseen == ("closed",)


def test_paths_follow_the_name_of_the_database() -> None:
    assert Application(presets()["redmine"], "redmine_sales").files[0].paths == ["/var/lib/redmine/sales/files"]
    assert Application(presets()["redmine"], "redmine").files[1].paths == ["/etc/redmine/default"]
    assert "/var/lib/odoo/filestore/acme" in Application(presets()["odoo"], "acme").files[0].paths


def test_the_guide_states_the_evidence_of_each_preset() -> None:
    rows = table_rows("docs/howto/protect-files.md", "preset")
    assert {row[0]: row[-1] for row in rows} == {each.name: each.evidence for each in presets().values()}


def test_only_zammad_is_complete_without_files() -> None:
    assert [name for name, each in presets().items() if not Application(each, "db").needs_files] == ["zammad"]
