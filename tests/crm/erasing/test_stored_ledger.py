"""The erasure ledger in the stores, with real storage servers, a real DRaaS server and real recoveries."""

from __future__ import annotations

import asyncio
import shutil
import signal
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from uuid import UUID, uuid4

import pytest

from tests.support.command_line import place
from tests.support.crm.edge_client import Client
from tests.support.ports import free_port
from tests.support.postgres.cluster import PASSWORD, Cluster, cluster
from tests.support.processes import Process
from tests.support.sites.lost_site import Machine
from tests.support.sites.protect_process import MASTER, PASSPHRASE, Site, site
from tests.support.waiting import until
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.crypto.wrapped_keys import Passphrase, wrap
from threefold.postgres.server.process import Server
from threefold.storage.kinds import unknown_keys
from threefold.storage.stores.store import list_keys
from threefold_crm.erasing.erasure import NAME
from threefold_crm.erasing.erasure_ledger import ErasureEntry
from threefold_crm.wiring.stored_erasures import StoredErasures

__all__ = ["place"]  # a fixture
pytestmark = pytest.mark.slow
MAIL = "From: Odd Vik <odd@example.com>\nTo: support@example.org\nSubject: Late\nMessage-ID: <1@example.com>\n\nHello\n"
SETTINGS = """
[crm]
listen = "127.0.0.1:{port}"
public_url = "http://localhost:{port}"
dsn = "{dsn}"
password = "env:PRIMARY_PASSWORD"
"""


class Company:
    """A protected CRM with the customers Odd and Eva, and its administrator's device."""

    def __init__(self, here: Site, port: int) -> None:
        self.here = here
        self.device = Client(f"http://localhost:{port}")
        self.file = here.home / "crm/erasures.jsonl"
        self.odd = uuid4()
        self.eva = uuid4()

    async def serve(self, **environment: str) -> Process:
        server = self.here.run("crm", "serve", env=environment)
        await server.wait_for_output("the CRM is at")
        return server

    async def erase(self, contact: UUID) -> int:
        answer = await asyncio.to_thread(self.device.twin().post, f"/api/v1/contacts/{contact}/erasure", {})
        return answer.status

    async def keys_in(self, store: str) -> set[str]:
        async with self.here.parts() as parts:
            return await list_keys(parts.stores[store], "documents/erasures") or set()

    async def stored(self) -> set[UUID]:
        entries: list[ErasureEntry] = []
        async with self.here.parts() as parts:
            await (await StoredErasures.open(parts)).fetch((), entries)
        return {entry.contact for entry in entries}


@asynccontextmanager
async def company() -> AsyncIterator[tuple[Company, Process]]:
    async with site() as here:
        crm = Company(here, port := free_port())
        (here.home / "wrapped.key").touch(mode=0o600)
        (here.home / "wrapped.key").write_bytes(wrap(Keyring(MASTER), Passphrase(PASSPHRASE), salt=bytes(16)))
        here.configure(more=SETTINGS.format(port=port, dsn=here.login()))
        await (await here.protect()).wait_for_output("threefold.toml stored")
        await here.done("snapshot")
        link = (await here.done("crm", "invite", "ada@example.org"))["link"]
        server = await crm.serve()
        await asyncio.to_thread(crm.device.enrol, link.partition("#")[2], password="a long sentence")
        await here.primary.sql(
            "INSERT INTO crm.contacts (id, full_name, email)"
            f" VALUES ('{crm.odd}', 'Odd Vik', 'odd@example.com'), ('{crm.eva}', 'Eva Lund', 'eva@example.com')"
        )
        yield crm, server


async def names_in(database: Cluster) -> set[str]:
    return {name for (name,) in await database.sql("SELECT full_name FROM crm.contacts")}


async def test_an_erasure_survives_the_loss_of_the_site_and_a_store(place: Path) -> None:
    async with company() as (crm, _):
        here = crm.here
        first, second, third = here.stores.values()
        before = await here.caught_up()
        (mail := place / "mail.eml").write_text(MAIL)
        assert (await here.done("crm", "mail-in", mail))["outcome"] == "issue"
        assert await crm.erase(crm.odd) == 200
        (key,) = await crm.keys_in("S2") | await crm.keys_in("S3")
        assert unknown_keys([key]) == []
        await until(lambda: crm.keys_in("S3"), "the copy on the third store")

        for process in (*here.processes, first):
            process.kill()
        here.destroy_primary()
        shutil.rmtree(crm.file.parent)
        for name in ("threefold.toml", "master.key", "wrapped.key"):
            (here.home / name).unlink()
        first.wipe()
        first.start()
        await first.ready()

        urls = [f"--store=s3://crm-dr/threefold?endpoint=http://127.0.0.1:{port}" for port in here.ports.values()]
        secrets = {"THREEFOLD_PASSPHRASE": PASSPHRASE, **here.environment()}
        await Machine(place).run("init", "dr", "--from-stores", "--trust-settings", *urls, **secrets)
        here.config = place / "dr/threefold.toml"
        await here.recover("--to", before)
        assert await names_in(here.primary) == {"Odd Vik", "Eva Lund"}
        assert await here.primary.sql("SELECT crm.origin() = ANY(origins) FROM crm.mail_server") == [(False,)]
        assert "erased later" in (await here.refused("crm", "serve", "--read-only"))["error"]
        without_key = {"THREEFOLD_KEYS__MASTER": "file:lost.key"}
        assert "lacks the stores' keys" in (await here.refused("crm", "serve", env=without_key))["error"]

        second.kill()  # the emptied store and one other are no quorum
        assert "cannot read the erasure ledger" in (await here.refused("crm", "serve"))["error"]
        assert str(crm.odd) in (place / "dr/crm/erasures.jsonl").read_text()  # from the one store that is left
        shutil.rmtree(place / "dr/crm")
        second.start()
        await second.ready()

        server = await crm.serve()
        assert await names_in(here.primary) == {NAME, "Eva Lund"}
        server.kill()
        shutil.rmtree(place / "dr/crm")
        assert (await here.done("crm", "mail-in", mail))["outcome"] == "erased"

        third.kill()  # a restart needs no stores, but an erasure does
        await crm.serve()
        assert await crm.erase(crm.eva) == 503
        assert await names_in(here.primary) == {NAME, "Eva Lund"}
        assert str(crm.eva) not in (place / "dr/crm/erasures.jsonl").read_text()


async def test_erasures_that_only_the_file_or_the_database_has_are_carried_over() -> None:
    async with company() as (crm, server):
        server.kill()
        crm.file.parent.mkdir(exist_ok=True)
        crm.file.write_text(f'{{"contact": "{crm.odd}", "at": "2026-01-01T00:00:00+00:00"}}\n')
        await crm.here.primary.sql(f"INSERT INTO crm.erasures (contact_id, records) VALUES ('{crm.eva}', 1)")
        await crm.serve()
        await until(lambda: str(crm.eva) in crm.file.read_text(), "the complete file")
        assert await crm.stored() == {crm.odd, crm.eva}


async def test_a_copy_reads_the_ledger_and_adds_nothing_to_it(place: Path) -> None:
    async with company() as (crm, server), cluster(18) as restored:
        here = crm.here
        copy = replace(here.primary, server=Server(here.primary.server.binaries, place / "copy/data", free_port()))
        here.servers.append(copy.server)
        await here.done("recover", "--into", copy.server.data_dir, "--start", "--port", str(copy.server.port))
        dump = restored.folder / "dump.sql"
        dump.write_text((await asyncio.to_thread(here.primary.run, "pg_dump", here.primary.dsn())).stdout)
        await asyncio.to_thread(restored.run, "psql", "-q", "-f", dump, restored.dsn())
        assert await crm.erase(crm.odd) == 200
        server.kill()

        for database in (copy, restored):
            crm.file.unlink()
            serving = await crm.serve(THREEFOLD_CRM__DSN=database.dsn().replace(f"password={PASSWORD}", ""))
            assert await crm.erase(crm.eva) == 200
            assert await names_in(database) == {NAME}
            assert await crm.stored() == {crm.odd}
            assert str(crm.eva) not in crm.file.read_text()
            serving.kill()


async def test_the_ledger_outlasts_prune_an_emptied_store_and_a_new_key() -> None:
    async with company() as (crm, _):
        here = crm.here
        assert await crm.erase(crm.odd) == 200
        await here.done("prune")
        emptied = here.stores["S1"]
        emptied.kill()
        emptied.wipe()
        emptied.start()
        await emptied.ready()
        await here.whole()
        assert len(await crm.keys_in("S1")) == 1
        await here.done("store", "scrub")
        for step in ("--key", "--activate"):
            rotation = here.run("keys", "rotate", step, env={"THREEFOLD_PASSPHRASE": PASSPHRASE})
            assert await rotation.ended() == 0, rotation.output
        assert await crm.erase(crm.eva) == 200
        assert await crm.stored() == {crm.odd, crm.eva}


async def test_a_crm_whose_settings_lack_a_new_store_uses_the_other_two() -> None:
    async with company() as (crm, server):
        here = crm.here
        protecting = here.processes[0]
        protecting.signal(signal.SIGTERM)
        await protecting.ended()
        port = here.ports["S4"] = (await here.add_store("S4")).port
        new_store = f'url = "s3://crm-dr/threefold"\nendpoint = "http://127.0.0.1:{port}"\nreplaces = "S3"'
        here.config = here.configure(stores={"S4": new_store}, to="draas.toml")
        await here.protect()
        await here.done("store", "replace", "S3")
        assert await crm.erase(crm.odd) == 200
        assert await crm.stored() == {crm.odd}
        crm.file.unlink()
        here.config = here.home / "threefold.toml"
        server.kill()
        await crm.serve()
        assert str(crm.odd) in crm.file.read_text()
