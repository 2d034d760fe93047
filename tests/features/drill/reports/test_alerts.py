"""An overdue and a failed drill reach the webhook, the mailbox, the metrics and `threefold status --check`."""

from __future__ import annotations

import shutil

import pytest

from tests.support.monitoring.promtool import check_query
from tests.support.monitoring.receivers import PASSWORD, mail_server, webhook
from tests.support.monitoring.scraping import WAIT_S, answers, start
from tests.support.sites.drill_reports import drill_result
from tests.support.sites.protect_process import Site, site, until
from threefold.features.drill.drill_result import DrillResult
from threefold.features.drill.reports_wiring import archive_of

pytestmark = pytest.mark.slow


async def _keep(here: Site, result: DrillResult) -> None:
    async with here.parts() as parts:
        assert (await archive_of(parts).keep(result)).stored


async def _check_says(here: Site, code: int, *texts: str) -> None:
    outputs = []

    async def says() -> bool:
        process = start(here, "status", "--check")
        ended = await process.ended()
        outputs.append(process.output)
        return ended == code and all(text in process.output for text in texts)

    await until(says, f"status {code} with {texts}", WAIT_S, lambda: outputs[-1])


async def test_overdue_and_failed_drills_raise_alerts_until_one_passes(tmp_path) -> None:
    with mail_server(tmp_path) as mailbox, webhook() as hook:

        async def announced(*expected: tuple[str, str]) -> None:
            def events() -> set[tuple[str, str]]:
                return {(each["fault"], each["event"]) for each in hook.accepted if "drill" in each["fault"]}

            await until(lambda: events() == set(expected), f"messages {expected}", WAIT_S, lambda: str(hook.accepted))

        async with site() as here:
            here.secrets |= {"SMTP_PASSWORD": PASSWORD}
            receivers = f'webhook = "{hook.url}"\nemail = "ops@example.test"\n{mailbox.settings}'
            here.configure(more=f'[alerts]\ndelay = "1s"\nrefresh = "1s"\n{receivers}')
            protect = start(here, "protect")
            await answers(protect, "/readyz", 200)
            await here.done("snapshot")
            await _check_says(here, 0, "OK")  # a new system has time for its first drill

            await _keep(here, drill_result(days_ago=190))
            overdue, failed = ("drill", "fault_began"), ("drill-failed", "fault_began")
            await announced(overdue)
            await _check_says(here, 1, "WARNING", "a drill is overdue", "threefold drill run")
            await _keep(here, drill_result("failed", days_ago=1))
            await announced(overdue, failed)
            await answers(protect, "/metrics", 200, 'threefold_drill_failed{system="crm"} 1')
            status = await here.status_when(lambda status: status["drills"])
            assert (status["drills"]["overdue"], status["drills"]["failed"]) == (True, True)

            await _keep(here, drill_result(days_ago=0.5))
            await announced(overdue, failed, ("drill", "fault_ended"), ("drill-failed", "fault_ended"))
            await _check_says(here, 0, "OK")
            await until(lambda: len(mailbox.mails) >= 4, "e-mails", WAIT_S)
    text = " ".join(" ".join(mail.get_content() for mail in mailbox.mails).split())
    assert "the newest is 190 d" in text
    assert "application: the login was refused" in text
    assert "threefold drill run --config" in text


@pytest.mark.skipif(not shutil.which("promtool"), reason="needs Prometheus")
@pytest.mark.parametrize(("values", "firing"), [("1x20", True), ("0x20", False), ("1x15 0x5", False)])
def test_the_rule_fires_until_a_drill_passes(tmp_path, values: str, firing: bool) -> None:
    series, query = {'threefold_drill_failed{system="crm"}': values}, 'count(ALERTS{alertname="ThreefoldDrillFailed"})'
    check_query(tmp_path, series, 60, query, 20, {"{}": 1} if firing else {})
