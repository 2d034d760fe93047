"""`threefold plan` with real storage servers and PostgreSQL, which are killed, emptied and destroyed."""

from __future__ import annotations

import asyncio
import json
import signal
import ssl
from pathlib import Path
from typing import Any
from urllib.request import Request
from uuid import UUID, uuid4

import pytest

from tests.support.crm.plan_world import TABLES, pdf_words
from tests.support.monitoring.receivers import tls_context, webhook
from tests.support.ports import free_port
from tests.support.sites.offsite_plan import MEMBER, Pages, calls_section, plan_site, serve, writing
from tests.support.sites.protect_process import MASTER, PASSPHRASE, Site, site, until
from threefold.features.plan.stored_plan import read_plan
from threefold.kernel.crypto import wrapped_keys
from threefold.kernel.crypto.keys import Keyring
from threefold_crm.readiness.incidents import incidents

pytestmark = pytest.mark.slow


def texts(status: Any, kind: str) -> list[str]:
    return [entry["text"] for each in status["incidents"] for entry in each["entries"] if entry["kind"] == kind]


def stored_files(here: Site) -> list[Path]:
    return [file for store in here.stores.values() for file in store.data.rglob("*") if file.is_file()]


async def test_a_new_machine_serves_the_plan_when_the_database_and_stores_are_lost(tmp_path: Path) -> None:
    async with plan_site() as here:
        wrapped = wrapped_keys.wrap(Keyring(MASTER), wrapped_keys.Passphrase(PASSPHRASE), salt=bytes(16))
        (here.home / "wrapped.key").touch(mode=0o600)
        (here.home / "wrapped.key").write_bytes(wrapped)
        here.config.write_text(here.config.read_text().replace("[keys]\n", '[keys]\nwrapped = "file:wrapped.key"\n'))
        protect = await here.protect()
        assert (await here.done("plan", "save"))["saved"]
        link = (await here.done("plan", "link"))["url"]

        protect.kill()
        here.destroy_primary()
        here.stores["S1"].kill()
        here.stores["S1"].wipe()
        (here.home / "master.key").unlink()
        (tmp_path / "passphrase").write_text(PASSPHRASE)
        opener = ("--passphrase-file", str(tmp_path / "passphrase"))
        pages = await serve(here, *opener, link=link)
        page = await pages.get()
        assert MEMBER["name"] in page.words
        assert b'href="tel:+493023125101"' in page.body
        assert b"<b>Quintero" not in page.body
        assert "Store S1 does not answer" in page.words
        assert "Saved in the stores" in page.words
        assert "Quintero" in pdf_words((await pages.get("/plan.pdf")).body)
        incident = await pages.open_incident()
        page = await pages.get(f"/incidents/{incident}")
        assert "Call the people who decide" in page.words  # a step of the plan
        assert "Scripts" in page.words

        here.stores["S2"].kill()
        refused = await pages.post(f"/incidents/{incident}/entries", kind="note", text="Keep this text.")
        assert refused.status == 503
        assert "Not saved" in refused.words
        assert "Keep this text." in refused.words
        show = here.run("plan", "show", *opener)
        pdf = here.run("plan", "pdf", "--to", tmp_path / "plan.pdf", *opener)
        alone = await serve(here, *opener, link=link)
        page = await alone.get()
        assert "Only store S3 answers" in page.words
        assert "Fire in the server room" in page.words
        assert (await show.ended(), await pdf.ended()) == (0, 0), show.output + pdf.output
        assert "Only store S3 answers" in show.output
        assert "+49 (0)30 2312-5101" in show.output
        assert max(len(line) for line in show.output.splitlines() if not line.startswith("warning")) <= 80
        assert "Quintero" in pdf_words((tmp_path / "plan.pdf").read_bytes())

        secret = link.rpartition("/")[2]
        assert secret not in pages.process.output + alone.process.output
        files = stored_files(here)
        assert sum(file.stat().st_size for file in files) > 10_000
        for word in ("Quintero", "Smoke", "server room", "site-lost", secret):
            assert not [file for file in files if word.encode() in file.read_bytes()]


async def test_entries_and_requests_arrive_once_with_two_processes_and_kill_9() -> None:
    with webhook() as hook:
        async with plan_site(calls_section(hook.url)) as here:
            one, other = await asyncio.gather(serve(here), serve(here))
            assert one.link.rpartition("/")[2] == other.link.rpartition("/")[2]
            await one.status(lambda status: status["plan"])
            here.primary.server.kill()

            incident = await one.open_incident()
            entries = f"/incidents/{incident}/entries"
            await other.status(lambda status: status["incidents"])
            for pages in (one, other, one):  # one form, sent three times
                assert (await pages.post(entries, kind="decision", text="We move.", form="a")).status == 200
            assert (await one.post(entries, kind="note", text="Line one\r\nline two\x00")).status == 200
            assert (await one.post(entries, kind="note", text=" ")).status == 422
            assert (await one.post(entries, kind="note", text="x" * 10_001)).status == 422
            moved = await other.post(f"/incidents/{incident}/calls", to="second")
            assert "calls go to the second centre" in moved.words
            one.process.kill()
            third = await serve(here)
            await here.primary.server.start()

            async def filed() -> list[tuple[Any, ...]]:
                query = "SELECT kind, text FROM crm.incident_entries WHERE kind <> 'calls' ORDER BY at"
                return await here.primary.sql(query)

            await third.status(lambda status: status["incidents"][0]["document"])
            other.process.kill()
            other = await serve(here)
            async with writing(here.primary) as tx:
                await incidents.request_calls(tx, UUID(incident), "main")
            await third.status(lambda status: len(texts(status, "calls")) == 2)
            await here.done("calls", "switch", "--reason", "from a terminal")
            await other.status(lambda status: "from a terminal" in "".join(texts(status, "calls")))

            async def three_switches_are_filed() -> bool:
                return await here.primary.sql("SELECT count(*) FROM crm.incident_entries WHERE kind = 'calls'") == [
                    (3,)
                ]

            await until(three_switches_are_filed, "three switches in the CRM")
            assert [each["to"] for each in hook.accepted] == ["second", "main", "second"]
            assert await filed() == [
                ("opened", "Smoke on the second floor."),
                ("decision", "We move."),
                ("note", "Line one\nline two"),
                ("calls-requested", "Asked to move calls to the main centre."),
            ]
            assert await here.primary.sql("SELECT title FROM crm.incidents") == [("Fire in the server room",)]

            await here.primary.sql(
                "INSERT INTO crm.incident_entries (id, incident_id, at, kind, text, author, data)"
                " VALUES (%s, %s, now() - interval '1 hour', 'calls-requested', '', 'Ada', '{\"to\": \"main\"}')",
                (uuid4(), incident),
            )
            await third.status(lambda status: "Calls were not moved" in "".join(texts(status, "calls")))
            assert len(hook.accepted) == 3


async def test_only_changes_are_written_and_an_emptied_database_keeps_the_approved_plan() -> None:
    async with plan_site() as here:
        pages = await serve(here)
        first = await pages.status(lambda status: status["plan"] and (status["copy"] or "").startswith("current-"))
        await here.primary.sql("CREATE TABLE other_work AS SELECT 1")
        assert not (await here.done("plan", "save"))["saved"]

        await here.primary.sql("UPDATE crm.plan_members SET name = 'Pay the ransom'")
        changed = await pages.status(lambda status: status["copy"] != first["copy"])
        assert changed["copy"].startswith("current-0000000002")
        assert "Show version 1 as it was approved" in (await pages.get()).words
        assert "Quintero" in (await pages.get("?approved=1")).words

        await here.primary.sql("; ".join(f"DELETE FROM crm.plan_{name}" for name in TABLES))
        await pages.status(lambda status: status["notices"])
        page = await pages.get()
        assert "This is the approved version 1" in page.words
        assert "Quintero" in page.words
        async with here.parts() as parts:
            export = await read_plan(parts.stores, parts.keyring, parts.clock)
        assert export is not None
        assert export["plan"] == first["plan"]

        await here.primary.sql("DROP SCHEMA crm CASCADE")
        await pages.status(lambda status: "lacks the CRM's tables" in "".join(status["notices"]))
        names = [each["name"] for each in (await here.done("plan", "list"))["copies"]]
        assert len(names) == 4
        assert "ransom" in json.dumps(await here.done("plan", "show", "--copy", changed["copy"]))
        pages.process.signal(signal.SIGTERM)
        assert await pages.process.ended() == 0


async def test_access_needs_the_current_link_and_tls_and_incidents_need_no_crm(tmp_path: Path) -> None:
    async with site(settings={"synchronous_standby_names": ""}) as here:
        errors = await asyncio.gather(
            here.refused("plan", "serve", "--listen", f"0.0.0.0:{free_port()}"),
            here.refused("plan", "save"),
            here.refused("plan", "show"),
        )
        assert "without TLS" in errors[0]["error"]
        assert all("--desk URL" in error["hint"] for error in errors[1:])

        tls_context(tmp_path / "tls.pem")
        here.configure(more=f'[plan]\ntls_certificate = "{tmp_path / "tls.pem"}"\n')
        metrics = f"127.0.0.1:{free_port()}"
        pages = await serve(here, "--metrics-listen", metrics)
        pages.link, pages.tls = (
            pages.link.replace("http:", "https:"),
            ssl.create_default_context(cafile=tmp_path / "tls.pem"),
        )
        page = await pages.get("/")
        assert "at an emergency desk" in page.words.lower()
        assert page.headers["cache-control"] == "no-store"
        incident = await pages.open_incident()
        assert (
            b'threefold_plan_open_incidents{system="crm"} 1'
            in (await pages.request(Request(f"http://{metrics}/metrics"))).body
        )
        assert (await pages.request(Request(f"http://{metrics}/readyz"))).status == 200
        assert "Resolved" in (await pages.post(f"/incidents/{incident}/entries", kind="resolved")).words
        assert "Smoke" in pdf_words((await pages.get(f"/incidents/{incident}/incident.pdf")).body)

        origin = pages.link.rpartition("/")[0]
        for wrong in ("", "/incidents", "/static/app.css", "/abcde-abcde"):
            assert (await pages.request(Request(origin + wrong))).status == 403
        entrance = await pages.request(Request(f"{origin}/open"))
        assert entrance.status == 200
        assert pages.link.rpartition("/")[2].encode() not in entrance.body
        assert (await pages.request(Request(f"{origin}/open/incidents"))).status == 404
        assert (await pages.request(Request(f"{origin}/open", b"link=abcde-abcde"))).status == 403
        opened = await pages.request(Request(f"{origin}/open?to=incidents", f"link={pages.link}".encode()))
        assert "Open an incident" in opened.words
        assert (await pages.get(Origin="https://other.example")).status == 403
        assert (await pages.get("/incidents/unknown")).status == 404

        new = Pages(
            pages.process,
            f"{origin}/{(await here.done('plan', 'link', '--replace'))['url'].rpartition('/')[2]}",
            pages.tls,
        )

        async def old_link_is_refused() -> bool:
            return (await pages.get()).status == 403

        await until(old_link_is_refused, "refusal of the old link")
        assert (await new.get()).status == 200

        here.config.write_text(here.config.read_text() + calls_section(f"http://127.0.0.1:{free_port()}"))
        await new.status(lambda status: status["calls"])  # the settings are reloaded
        assert "could not be moved" in (await new.post(f"/incidents/{incident}/calls", to="second")).words


async def test_the_server_behind_a_proxy_follows_the_replacement_of_a_store() -> None:
    async with site() as here:
        more = '[plan]\nbehind_proxy = true\npublic_url = "https://plan.example.com"\n'
        here.configure(more=more)
        protect = await here.protect()
        await here.done("snapshot")
        port = (await here.add_store("S4")).port  # its credentials must be in the server's environment
        pages = await serve(here)
        assert (await pages.get(Host="plan.example.com", Origin="https://plan.example.com")).status == 200
        assert (await pages.get(Host="plan.example.com", Origin="https://other.example")).status == 403
        incident = await pages.open_incident()

        protect.signal(signal.SIGTERM)
        await protect.ended()
        here.ports["S4"] = port
        new = f'url = "s3://crm-dr/threefold"\nendpoint = "http://127.0.0.1:{port}"\nreplaces = "S3"'
        here.configure(stores={"S4": new}, more=more)
        await here.protect()
        await here.done("store", "replace", "S3")
        for name in ("S1", "S3"):
            here.stores[name].kill()
        await pages.status(lambda status: status["stores_answering"] == ["S2", "S4"])
        saved = await pages.post(f"/incidents/{incident}/entries", kind="note", text="On the new store.")
        assert "Saved on two stores" in saved.words
