"""A database with the schema of a released commit migrates whole, and the service desk works in it."""

from __future__ import annotations

import hashlib
from uuid import UUID

import psycopg
import pytest

from tests.support.crm.database import EMPLOYEE, Crm
from tests.support.crm.mail_sender import answer
from tests.support.crm.statements import world
from tests.support.postgres.cluster import cluster
from tests.support.undo.site import records_site
from threefold.kernel.clock import SystemClock
from threefold_crm.datalog import hash_chains
from threefold_crm.edge.crm_app import edge_migrations
from threefold_crm.records import attachments
from threefold_crm.sql.crm_database import Database
from threefold_crm.sql.migrate import Migration, crm_set, migrate

# The last migration of the CRM and of the edge, and the digest of all files.
RELEASED = {
    "3e737fb": (22, 11, "087bcdb60842c498d0bd63a451490ff56a728135bfec465d5ff070c3036c94ba"),
    "900c2b04": (43, 13, "91fd3d2bd1560d5b33b350f5d5ba06fe23e6b452e658b05bc2bac6103aab9e5e"),
    "72964a72": (56, 13, "309b8151ccdb289b730c17a1a79f3655c69f1e710f74785b8a8ad2eba4456741"),
}
MAJORS = [18, pytest.param(15, marks=[pytest.mark.postgres15, pytest.mark.slow])]
ACCOUNT, CONTACT, QUERY, MESSAGE, FILE, DELETED_FILE = (UUID(int=number) for number in range(101, 107))
DATA = f"""
    INSERT INTO crm.accounts (id, name) VALUES ('{ACCOUNT}', 'Nordwind');
    INSERT INTO crm.contacts (id, account_id, full_name, email, phone)
        VALUES ('{CONTACT}', '{ACCOUNT}', 'Carla', 'carla@example.com', '+49 30 1234567');
    UPDATE crm.contacts SET full_name = 'Carla Müller';
    INSERT INTO crm.queries (id, contact_id, subject, status) VALUES ('{QUERY}', '{CONTACT}', 'Printer', 'open');
    INSERT INTO crm.interactions (id, contact_id, query_id, channel, body)
        VALUES ('{MESSAGE}', '{CONTACT}', '{QUERY}', 'mail', 'An old answer');
    INSERT INTO crm.blobs VALUES (sha256('abc'), 3, 'abc');
    INSERT INTO crm.attachments (id, record_kind, record_id, name, media_type, size, sha256)
        SELECT id, 'queries', '{QUERY}', 'a.txt', 'text/plain', 3, sha256('abc')
        FROM unnest(ARRAY['{FILE}', '{DELETED_FILE}']::uuid[]) id;
    DELETE FROM crm.attachments WHERE id = '{DELETED_FILE}';
"""
IMPORT, INCIDENT, OUTREACH, NOTICE, OLDEST, NEWEST, GONE = (UUID(int=number) for number in range(201, 208))
DESK_DATA = f"""
    INSERT INTO crm.users (id, full_name, email, role) VALUES ('{EMPLOYEE.user}', 'Emma', 'e@example.com', 'employee');
    INSERT INTO crm.requests (id, contact_id, subject, kind, created_at) VALUES
        ('{NEWEST}', '{CONTACT}', 'Newest', 'repair', now() + interval '1 s'),
        ('{OLDEST}', '{CONTACT}', 'Oldest', 'repair', '2020-01-01'), ('{GONE}', '{CONTACT}', 'Gone', 'repair', now());
    UPDATE crm.requests SET deleted_at = now() WHERE id = '{OLDEST}';
    DELETE FROM crm.requests WHERE id = '{GONE}';
    INSERT INTO crm.webhooks (id, url, kinds, secret) VALUES (gen_random_uuid(), 'https://hook.example', '{{}}', 's');
    INSERT INTO crm.outgoing_mail (id, purpose, to_address, to_name, author, subject, body, link, case_kind, case_id,
                                   interaction_id, contact_id, thread, state, expires_at)
        SELECT gen_random_uuid(), 'answer', 'carla@example.com', 'Carla', 'Emma', 'Old ' || state, 'Text', '',
               'queries', '{QUERY}', CASE state WHEN 'sent' THEN '{MESSAGE}'::uuid END, '{CONTACT}', '{{}}', state,
               now() + interval '1 day'
        FROM unnest(ARRAY['waiting', 'sending', 'sent', 'failed', 'cancelled']) state;
    INSERT INTO crm.mail_tokens VALUES ('{QUERY}', 'queries', 'token');
    INSERT INTO crm.mail_references VALUES ('<1@example.com>', 'queries', '{QUERY}');
    INSERT INTO crm.mailboxes (name, interval_s, uid_validity, last_uid) VALUES ('desk', 30, 7, 2);
    INSERT INTO crm.incoming_mail (id, fingerprint, arrived_at, outcome, sender, subject, record_kind, record_id, raw)
        VALUES (gen_random_uuid(), sha256('1'), now(), 'issue', 'carla@example.com', 'P', 'queries', '{QUERY}', NULL),
               (gen_random_uuid(), sha256('2'), now(), 'set aside', 'bob@example.com', 'Away', NULL, NULL, 'Text');
    INSERT INTO crm.imports (id, kind, filename, status, encoding, delimiter, header, mapping, finished_at, undo_until)
        VALUES ('{IMPORT}', 'contacts', 'old.csv', 'done', 'utf-8', ',', '{{Name}}', '{{"Name": "full_name"}}', now(),
                now() + interval '1 day');
    INSERT INTO crm.import_chunks VALUES ('{IMPORT}', 'bad-rows', 0, decode('789c030000000001', 'hex'));
    INSERT INTO crm.import_records VALUES ('{IMPORT}', 1, 'contacts', false, '{{{CONTACT}}}', '{{2}}');
    INSERT INTO crm.import_account_keys VALUES ('A-1', '{ACCOUNT}');
    INSERT INTO crm.incidents (id, title, scenario, began_at) VALUES ('{INCIDENT}', 'Fire', 'site-lost', now());
    INSERT INTO crm.incident_scopes (incident_id) VALUES ('{INCIDENT}');
    INSERT INTO crm.outreach_messages (id, incident_id, number, texts, shared, scope, per_minute, automatic, state)
        VALUES ('{OUTREACH}', '{INCIDENT}', 1, '[{{"language": "en", "subject": "Outage", "body": "Text"}}]', '{{}}',
                '{{}}', 60, false, 'paused');
    INSERT INTO crm.outgoing_mail (id, purpose, to_address, to_name, author, subject, body, link, thread, state,
                                   expires_at, outreach_id)
        VALUES ('{NOTICE}', 'outreach', 'carla@example.com', '', '', 'O', '', '', '{{}}', 'sent', now(), '{OUTREACH}');
    INSERT INTO crm.outreach_recipients VALUES ('{OUTREACH}', 1, '{CONTACT}', '', '{NOTICE}');
    INSERT INTO crm.outreach_attempts VALUES ('{NOTICE}', now());
"""
TABLES = """
    SELECT format('SELECT ROW(%s)::text FROM %I.%I ORDER BY 1', string_agg(quote_ident(column_name), ','),
                  table_schema, table_name)
    FROM information_schema.columns WHERE table_schema IN ('crm', 'edge') AND table_name <> 'migrations'
    GROUP BY table_schema, table_name"""


def released(commit: str) -> list[list[Migration]]:
    sets = zip((crm_set(), edge_migrations()), RELEASED[commit][:2], strict=True)
    return [[each for each in migrations if each.number <= last] for migrations, last in sets]


def install(dsn: str, commit: str, data: str) -> None:
    with psycopg.connect(dsn) as connection:
        migrate(connection, *released(commit))
        connection.execute(data.encode())


def upgrade(dsn: str) -> None:
    """No released table gains, loses or changes a value. So the log has nothing new for webhooks and notifications."""
    with psycopg.connect(dsn, autocommit=True) as connection:
        before = {query: connection.execute(query).fetchall() for (query,) in connection.execute(TABLES)}
        assert migrate(connection, crm_set(), edge_migrations())
        assert {query: connection.execute(query).fetchall() for query in before} == before


@pytest.mark.parametrize("commit", RELEASED)
def test_the_released_migrations_are_unchanged(commit: str) -> None:
    checksums = sorted(each.checksum for migrations in released(commit) for each in migrations)
    assert hashlib.sha256("".join(checksums).encode()).hexdigest() == RELEASED[commit][2]


@pytest.mark.parametrize("major", MAJORS)
async def test_mail_imports_and_outreach_survive_and_issues_are_numbered(major: int) -> None:
    async with cluster(major) as pg:
        install(pg.dsn(), "900c2b04", DATA + DESK_DATA)
        upgrade(pg.dsn())
        numbers = "SELECT number, id FROM crm.queries UNION ALL SELECT number, id FROM crm.requests ORDER BY 1"
        assert await pg.sql(numbers) == [(1, OLDEST), (2, QUERY), (3, NEWEST)]
        async with Database(pg.dsn(), SystemClock(), size=2) as database, world(database, EMPLOYEE) as pages:
            for path, text in {
                f"/records/queries/{QUERY}": "An old answer",
                "/mail/outgoing": "Old failed",
                "/mail/incoming": "Away",
                f"/import/{IMPORT}": "old.csv",
                f"/incidents/{INCIDENT}": "Outage",
            }.items():
                assert text in (await pages.ask("GET", path)).body.decode(), path
            desk = Crm(pg, database)
            await pages.ask("POST", f"/api/v1/imports/{IMPORT}/undo")
            contact = await desk.update("contacts", await desk.get("contacts", CONTACT), other_phones=["0171 3920012"])
            assert (contact["full_name"], contact["phone"]) == ("Carla", "+49 30 1234567")
            assert (await desk.create("queries", contact_id=CONTACT, subject="New"))["number"] == 4
            await answer(desk, {"id": QUERY})
            await desk.restore("requests", OLDEST)
            async with database.read() as connection:
                assert (await hash_chains.verify(connection)).broken == []


@pytest.mark.parametrize("major", MAJORS)
async def test_an_opt_out_stays_no_contact_at_all_also_when_its_import_is_undone(major: int) -> None:
    opted_out = """
        UPDATE crm.contacts SET do_not_contact = true, role = 'Buyer';
        UPDATE crm.import_records SET versions = '{3}';
    """
    async with cluster(major) as pg:
        install(pg.dsn(), "72964a72", DATA + DESK_DATA + opted_out)
        upgrade(pg.dsn())
        async with Database(pg.dsn(), SystemClock(), size=2) as database, world(database, EMPLOYEE) as pages:
            await pages.ask("POST", f"/api/v1/imports/{IMPORT}/undo")
            assert "the opt-out stays" in (await pages.ask("GET", f"/import/{IMPORT}")).body.decode()
            for path, text in {
                f"/records/contacts/{CONTACT}": "Do not contact",
                f"/records/queries/{QUERY}": "An old answer",
                "/mail/incoming": "Away",
            }.items():
                assert text in (await pages.ask("GET", path)).body.decode(), path
            async with database.read() as connection:
                assert (await hash_chains.verify(connection)).broken == []
        assert await pg.sql("SELECT role, do_not_contact, no_advertising, no_calls FROM crm.contacts") == [
            ("", True, False, False)
        ]


@pytest.mark.slow
async def test_records_return_from_a_time_before_the_migration() -> None:
    async with records_site() as here:
        dsn = here.site.primary.dsn()
        install(dsn, "900c2b04", DATA + DESK_DATA)
        wrong = await here.commit(
            f"UPDATE crm.queries SET subject = 'x'; UPDATE crm.contacts SET phone = '';"
            f" DELETE FROM crm.requests WHERE id = '{OLDEST}'"
        )
        moment = await here.now()
        upgrade(dsn)
        await here.commit("DELETE FROM crm.requests; UPDATE crm.contacts SET other_phones = '{123}'")
        await here.restore("requests", NEWEST, moment)
        await here.undo(wrong)
        issues = "SELECT number, subject FROM crm.queries UNION ALL SELECT number, subject FROM crm.requests ORDER BY 1"
        *kept, returned = await here.sql(issues)
        assert (kept, returned[1]) == ([(1, "Printer"), (2, "Newest")], "Oldest")
        assert await here.sql("SELECT phone, other_phones FROM crm.contacts") == [("+49 30 1234567", ["123"])]
        async with Database(dsn, SystemClock(), size=2) as database, database.read() as connection:
            assert (await hash_chains.verify(connection)).broken == []


@pytest.mark.parametrize("major", MAJORS)
async def test_records_files_and_history_survive_and_old_answers_are_not_sent(major: int) -> None:
    async with cluster(major) as pg:
        install(pg.dsn(), "3e737fb", DATA)
        upgrade(pg.dsn())
        assert await pg.sql("SELECT id FROM crm.outgoing_mail") == []
        async with Database(pg.dsn(), SystemClock(), size=2) as database:
            desk = Crm(pg, database)
            await answer(desk, {"id": QUERY})
            await desk.update("contacts", await desk.get("contacts", CONTACT), email="")
            async with database.write(EMPLOYEE) as tx:
                assert (await attachments.get(tx.connection, EMPLOYEE, FILE))[1] == b"abc"
                await attachments.delete(tx, FILE)
            async with database.read() as connection:
                assert (await hash_chains.verify(connection)).sound
        assert await pg.sql("SELECT to_address FROM crm.outgoing_mail") == [("carla@example.com",)]
