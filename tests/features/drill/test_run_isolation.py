"""A drill cannot reach production: a stand-in counts the connections of a database that tries every way."""

from __future__ import annotations

import select
import selectors
import signal
import socket
import threading
from collections import Counter
from contextlib import contextmanager, suppress
from pathlib import Path

import psycopg
import pytest

from tests.support.invariant import check_invariant
from tests.support.ports import free_port
from tests.support.postgres.cluster import binaries
from tests.support.sites.drill_plan import PLAN
from tests.support.sites.drill_site import answer, command, configure, drill, psql, start
from tests.support.sites.protect_process import site, until
from threefold.features.drill.sandbox import Sandbox
from threefold.features.plan.plan_copies import ServerPosition
from threefold.features.plan.stored_plan import ExportReading, StoredPlan
from threefold.settings.sections.sections import load_crm
from threefold_crm.wiring import crm_wiring as crm

pytestmark = [pytest.mark.slow, pytest.mark.postgres15]
TCP = ("subscription", "foreign server", "dblink", "job", "program", "smtp", "webhook")
USES = (
    "SELECT * FROM stock",
    "INSERT INTO orders VALUES (1)",
    "SELECT ask_production()",
    "INSERT INTO letters VALUES ('Dear customer')",
    "SELECT spool()",
)
SCHEMA = """
CREATE EXTENSION postgres_fdw; CREATE EXTENSION dblink; CREATE EXTENSION pg_cron;
CREATE SERVER by_tcp FOREIGN DATA WRAPPER postgres_fdw OPTIONS (host '127.0.0.1', port '{foreign server}');
CREATE SERVER by_socket FOREIGN DATA WRAPPER postgres_fdw OPTIONS (host '{folder}', port '1');
CREATE USER MAPPING FOR PUBLIC SERVER by_tcp; CREATE USER MAPPING FOR PUBLIC SERVER by_socket;
CREATE FOREIGN TABLE remote_stock (n int) SERVER by_tcp; CREATE VIEW stock AS SELECT * FROM remote_stock;
CREATE FOREIGN TABLE remote_orders (n int) SERVER by_socket;
CREATE TABLE orders (n int); CREATE TABLE letters (body text); CREATE TABLE notes (body text);
CREATE FUNCTION forward() RETURNS trigger LANGUAGE plpgsql AS
    'BEGIN INSERT INTO remote_orders VALUES (NEW.n); RETURN NEW; END';
CREATE TRIGGER forward AFTER INSERT ON orders FOR EACH ROW EXECUTE FUNCTION forward();
CREATE FUNCTION ask_production() RETURNS text LANGUAGE sql AS
    $$ SELECT dblink_exec('host=127.0.0.1 port={dblink}', 'SELECT') $$;
CREATE FUNCTION mail() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
    COPY (SELECT) TO PROGRAM 'bash -c "echo > /dev/udp/127.0.0.1/{datagram}; echo > /dev/tcp/127.0.0.1/{program}"';
    RETURN NEW; END $$;
CREATE TRIGGER mail AFTER INSERT ON letters FOR EACH ROW EXECUTE FUNCTION mail();
CREATE FUNCTION spool() RETURNS void LANGUAGE plpgsql AS $$ BEGIN COPY (SELECT) TO '{folder}/letter'; END $$;
SELECT cron.schedule(at, $$ SELECT dblink_exec('host=127.0.0.1 port={job}', 'SELECT') $$)
    FROM unnest(ARRAY['@reboot', '* * * * *']) at;
CREATE SUBSCRIPTION prices CONNECTION 'host=127.0.0.1 port={subscription}' PUBLICATION p WITH (connect = false);
ALTER SUBSCRIPTION prices ENABLE"""
OUTGOING = """
INSERT INTO crm.outgoing_mail
    (expires_at, id, purpose, to_address, to_name, author, subject, body, link, thread, state)
    VALUES (now() + '1 day', gen_random_uuid(), 'notification',
        'c@example.com', 'Carla', '', 'Hello', 'Hello', '', '{{}}', 'waiting');
INSERT INTO crm.webhooks (id, url, kinds, secret)
    VALUES (gen_random_uuid(), 'http://127.0.0.1:{webhook}/', '{{}}', 'whsec_c2VjcmV0');
INSERT INTO crm.deliveries (id, webhook_id, body, kind, record_id, record_version)
    SELECT id, id, '{{}}', 'accounts', id, 1 FROM crm.webhooks"""


@contextmanager
def stand_in(folder: Path):
    """Yields the ports, and the number of connections, by the name of the way."""
    folder.mkdir()
    folder.chmod(0o777)
    listeners = {name: socket.create_server(("127.0.0.1", 0)) for name in TCP}
    listeners["datagram"] = socket.socket(type=socket.SOCK_DGRAM)
    listeners["datagram"].bind(("127.0.0.1", 0))
    ports = {name: each.getsockname()[1] for name, each in listeners.items()}
    listeners["unix socket"] = socket.create_server(str(folder / ".s.PGSQL.1"), family=socket.AF_UNIX)
    (folder / ".s.PGSQL.1").chmod(0o777)
    counts, done = Counter(), threading.Event()

    def count():
        with selectors.DefaultSelector() as selector:
            for name, each in listeners.items():
                selector.register(each, selectors.EVENT_READ, name)
            while not done.is_set():
                for key, _ in selector.select(0.05):
                    counts[key.data] += 1
                    key.fileobj.recv(99) if key.data == "datagram" else key.fileobj.accept()[0].close()

    thread = threading.Thread(target=count)
    thread.start()
    try:
        yield ports, counts
    finally:
        done.set()
        thread.join()
        for each in listeners.values():
            each.close()


async def test_a_drill_reaches_nothing_and_the_same_database_without_the_isolation_reaches_everything():
    sandbox = Sandbox.of_this_machine()
    if not sandbox.seccomp:
        pytest.skip("needs seccomp")
    if not (binaries(15).bin_dir.parent / "lib/pg_cron.so").exists():
        pytest.skip("needs pg_cron")
    settings = {"shared_preload_libraries": "pg_cron", "cron.use_background_workers": "on"}
    async with site(15, settings=settings) as here:
        with stand_in(here.home / "production") as (ports, counts):
            here.secrets["CRM_PASSWORD"] = "of the CRM"
            sections = f"""[crm]
dsn = "host=127.0.0.1 port={here.primary.server.port} user=crm dbname=crm"
password = "env:CRM_PASSWORD"
listen = "127.0.0.1:{free_port()}"
webhooks_to_private = true
[crm.mail]
address = "help@example.com"
smtp_server = "127.0.0.1:{ports["smtp"]}"
smtp_tls = "none"
"""
            forgotten = f"{psql(here, 'SELECT')} -p {ports['smtp']}; " if sandbox.limits_commands else ""
            check = command(forgotten + psql(here, *USES, "INSERT INTO notes VALUES ('fine')"))
            configure(here, f'{check}database = "postgres"', more=sections)
            protect = await here.protect()
            await here.primary.sql("CREATE ROLE crm LOGIN PASSWORD 'of the CRM'")
            await here.primary.sql("CREATE DATABASE crm OWNER crm")
            crm.prepare(load_crm(here.config), here.primary.dsn(user="crm", dbname="crm", password="of the CRM"))
            await here.done("snapshot")
            await here.primary.sql(SCHEMA.format(folder=here.home / "production", **ports))
            await here.primary.sql(OUTGOING.format(**ports), dbname="crm")
            async with here.parts() as parts:
                at = ServerPosition(1, 1, 1, primary=True)
                export = {"plan": PLAN, "incidents": []}
                await StoredPlan(parts.stores, parts.keyring, parts.clock).save(ExportReading(export, at, at))
            here.destroy_primary()  # from now on, every connection comes from a copy

            async def primary_is_missed() -> bool:
                return (await here.leader()).state == "waiting-for-primary"

            await until(primary_is_missed, "the leader's report")
            assert "has lost the primary" in (await answer(here, code=3))["error"]
            protect.signal(signal.SIGTERM)
            await protect.ended()
            counts.clear()

            with socket.create_server(("127.0.0.1", here.primary.server.port)) as primary:
                try:
                    result = await drill(here)
                finally:  # also if the drill has failed
                    reached = [*counts, *("primary" for _ in select.select([primary], [], [], 0)[0])]
                    check_invariant(not reached, f"the drill has connected to production: {reached}")
            assert (here.home / "production/letter").exists() != sandbox.limits_writes
            assert not (here.home / "crm").exists()  # the erasure ledger and the mail journal
            assert [each["passed"] for each in result["application"] + result["isolation"]["proofs"]] == [True] * 8
            output = next(step["output"] for step in result["steps"] if step["name"] == "application")
            assert output.count("has no handler") == 2
            assert "disabled in a drill" in output
            assert {"library pg_cron", "subscription prices in database postgres"} < set(
                result["isolation"]["disabled"]
            )
            assert result["recovery_point"]["lost_seconds"] is None  # the DRaaS server was stopped
            assert (result["criteria"]["rto_seconds"], result["scope"]["approved_by"]) == (900, "Ada")
            assert "as the stores had it" in result["criteria"]["source"]
            assert result["contact_centre"][0] == {
                "name": "The plan is approved",
                "passed": False,
                "detail": "it was never approved",
                "seconds": None,
            }

            await here.recover()
            start(here, "crm", "serve")
            for statement in USES:
                with suppress(psycopg.Error):
                    await here.primary.sql(statement)
            everything = {*TCP, "datagram", "unix socket"}
            await until(
                lambda: set(counts) == everything, "every connection", 90, lambda: str(everything - set(counts))
            )
            assert (here.home / "production/letter").exists()
