"""The plan and the incidents in the console, with and without --with-plan. Each part is a process."""

from __future__ import annotations

import json
import re
import socket
from typing import Any
from urllib.parse import urlsplit

import pytest

from tests.support.console import RunningConsole, console, request
from tests.support.crm.plan_world import pdf_words
from tests.support.monitoring.receivers import webhook
from tests.support.ports import free_port
from tests.support.sites.offsite_plan import MEMBER, Pages, calls_section, crm_section, plan_site, write_plan
from tests.support.sites.protect_process import Site, site, until
from threefold.features.plan.stored_plan import StoredPlan

pytestmark = pytest.mark.slow
_NO_DRILL = "No drill has passed yet."


async def _documents(here: Site) -> list[str]:
    async with here.parts() as parts:
        return await StoredPlan(parts.stores, parts.keyring, parts.clock).documents.names()


async def _status(running: RunningConsole) -> Any:
    return json.loads((await running.get("/plan/status.json")).body)


async def test_an_operator_leads_an_incident_without_the_database_and_a_viewer_only_reads() -> None:
    with webhook() as hook:
        async with plan_site(calls_section(hook.url)) as here, console(here) as running:
            assert "`threefold plan save`" in (await running.get("/plan")).text
            await here.done("plan", "save")
            saved = await _documents(here)
            here.destroy_primary()
            here.stores["S1"].kill()

            async def shows_the_plan() -> bool:
                text = (await running.get("/plan", viewer=True)).text
                return MEMBER["name"] in text and "Not protected." in text

            await until(shows_the_plan, "plan in the console")
            page = await running.get("/plan", viewer=True)
            assert 'aria-current="page">Plan and incidents' in page.html
            assert "<b>Quintero" not in page.html
            assert "Quintero" in pdf_words((await running.get("/plan/plan.pdf", viewer=True)).body)
            assert (await running.get("/plan/styles/plan.css")).status == 200
            assert await _documents(here) == saved != []  # reading writes no copy, and creates no link

            form = {"form": "1", "author": "Ada", "title": "Fire <i>", "scenario": "site-lost"}
            assert (await request(running.url("/plan/incidents", viewer=True), form)).status == 403
            assert (await request(running.url("/plan/incidents"), form | {"author": ""})).status == 422
            opened = await request(running.url("/plan/incidents"), form)
            incident = opened.headers["location"].partition("/s/crm")[2]
            assert "Saved on two stores" in (await running.get(incident)).text
            path = urlsplit(incident).path
            move = {"form": "2", "author": "Ada", "to": "second"}
            assert (await request(running.url(f"{path}/calls", viewer=True), move)).status == 403
            assert not hook.accepted
            assert (await request(running.url(f"{path}/calls"), move)).status == 303
            assert [each["to"] for each in hook.accepted] == ["second"]
            for each in ("/plan/incidents", path):
                seen = await running.get(each, viewer=True)
                assert "Fire <i>" in seen.text
                assert "<form" not in seen.html
                assert "<form" in (await running.get(each)).html
            assert (await running.get("/plan/incidents/unknown")).status == 404


async def test_with_plan_it_mirrors_and_answers_a_link_that_opens_only_the_plan() -> None:
    address = ("127.0.0.1", free_port())
    async with site() as here:
        here.configure(more=f'{crm_section(here.primary.server.port)}[plan]\nlisten = "127.0.0.1:{address[1]}"\n')
        await here.protect()
        await write_plan(here.primary)
        await here.done("snapshot")
        with socket.create_server(address) as busy:
            async with console(here, "--with-plan", "--metrics-listen", "127.0.0.1") as running:

                async def has_only_the_missing_drill() -> bool:
                    if "Compared with the CRM's database" not in (await running.get("/plan")).text:
                        return False  # a page can read the plan from the stores before its saving has returned
                    status = await _status(running)
                    return bool(status["plan"]) and status["findings"] == [_NO_DRILL, *status["plan"]["findings"]]

                await until(has_only_the_missing_drill, "saved plan", output=lambda: running.process.output)
                assert "cannot listen on" in running.process.output
                busy.close()
                pages = Pages(running.process, (await here.done("plan", "link"))["url"])
                await until(lambda: _is_listening(address), "listener for the plan's link")
                await _check_link(running, pages)
                await _check_findings(here, running, pages)
        assert await running.process.ended() == 0


def _is_listening(address: tuple[str, int]) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(address) == 0


async def _check_link(running: RunningConsole, pages: Pages) -> None:
    await pages.open_incident()
    assert "Fire in the server room" in (await running.get("/plan/incidents")).text
    (origin, _, secret), (console_origin, _, operator) = pages.link.rpartition("/"), running.link.rpartition("/")
    assert "/s/crm" not in (await pages.get()).body.decode()
    for path in ("/s/crm", "/s/crm/plan", "/s/crm/jobs", "/assets/console.js"):
        assert (await pages.get(path)).status == 404
        assert (await request(f"{console_origin}/{secret}{path}")).status == 403
    assert (await request(f"{origin}/{operator}")).status == 403
    assert secret not in running.process.output
    urls = re.findall(r"http://127\.0\.0\.1:\d+/metrics", running.process.output)
    assert any(['threefold_plan_version{system="crm"} 1' in (await request(url)).html for url in urls])


async def _check_findings(here: Site, running: RunningConsole, pages: Pages) -> None:
    before = await pages.status(lambda status: status["incidents"][0]["document"])
    for name in ("S2", "S3"):
        here.stores[name].kill()
    status = await pages.status(lambda status: status["findings"][0].startswith("Not protected."))
    assert status["plan"] == before["plan"]
    assert "protected" not in json.dumps(status["plan"]["findings"])
    assert "Not protected." in (await pages.get()).words
    assert "Not protected." in (await running.get("/plan")).text
    printed = pdf_words((await pages.get("/plan.pdf")).body)
    assert "Not protected." in printed
    assert "are stated as of" in printed
    assert (await here.done("plan", "show"))["findings"][0].startswith("Not protected.")
