"""Several real processes send one message when a fault begins and one when it ends, whichever of them is killed."""

from __future__ import annotations

import pytest

from tests.support.monitoring.receivers import PASSWORD, mail_server, webhook
from tests.support.monitoring.scraping import WAIT_S, answers, start
from tests.support.sites.protect_process import Site, site, until
from threefold.health.alerts.fault_beacons import read_entries
from threefold.health.facts.store_access import StoreAccess

pytestmark = pytest.mark.slow


async def _until_stored(here: Site, *pending: tuple[str, ...]) -> None:
    """Waits until the fault log has entries with these pending receivers."""
    async with here.parts() as parts:
        entries = []

        async def stored() -> bool:
            entries[:], _ = await read_entries(StoreAccess(parts.stores, parts.keyring, parts.health, parts.clock))
            return [each.pending for each in sorted(set(entries), key=lambda each: each.at)] == list(pending)

        await until(stored, f"entries {pending}", WAIT_S, lambda: str(set(entries)))


async def test_one_message_for_each_beginning_and_end(tmp_path) -> None:
    with mail_server(tmp_path) as mailbox, webhook() as hook:
        async with site() as here:
            here.secrets |= {"SMTP_PASSWORD": PASSWORD, "HOOK": hook.url}
            plain = await here.protect()
            receivers = f'webhook = "env:HOOK"\nemail = "ops@example.test"\n{mailbox.settings}'
            here.configure(more=f'[alerts]\ndelay = "6s"\nmessages = "single"\n{receivers}')
            sentinels = [start(here, "sentinel", "--name", name) for name in ("one", "two")]
            hook.status = 503
            here.stores["S1"].kill()
            await _until_stored(here, ("webhook",))

            for process in (plain, *sentinels):
                process.kill()
            hook.status = 204
            for name in ("one", "two"):
                start(here, "sentinel", "--name", name)
            await _until_stored(here, (), ())  # the store's state is unknown now, which does not end its fault
            assert hook.accepted[0] == hook.rejected[0]

            here.stores["S1"].start()
            await here.stores["S1"].ready()
            start(here, "protect")
            await _until_stored(here, (), (), (), ())
            logs = "".join(process.output for process in here.processes)

    events = [(each["event"], each["fault"]) for each in hook.accepted]
    assert events[:2] == [("fault_began", "store/S1"), ("fault_began", "protection")]
    assert sorted(events[2:]) == [("fault_ended", "protection"), ("fault_ended", "store/S1")]
    assert "protection service" in hook.accepted[1]["summary"]
    assert hook.accepted[1]["sender"].startswith("threefold sentinel on ")
    assert [mail.get_content().split() for mail in mailbox.mails] == [each["text"].split() for each in hook.accepted]
    assert PASSWORD not in logs
    assert "secret-path" not in logs
    assert "background task failed" not in logs


async def test_a_waiting_server_and_a_system_that_cannot_start_are_not_ready() -> None:
    with webhook() as hook:
        async with site() as here:
            systems = here.home / "systems"
            systems.mkdir()
            text = here.config.read_text().replace("file:master.key", f"file:{here.home}/master.key")
            alerts = f'[alerts]\nwebhook = "{hook.url}"\ndelay = "1s"\nrefresh = "1s"\nmax_snapshot_age = "1s"\n'
            (systems / "crm.toml").write_text(text + alerts)
            (systems / "shop.toml").write_text(text.replace('"crm"', '"shop"').replace("S1_KEY", "MISSING") + alerts)
            (systems / "typo.toml").write_text("[sytem]")
            first = start(here, "protect", "--all", THREEFOLD_SYSTEMS_DIR=str(systems))
            await answers(first, "/readyz?system=crm", 200)
            await answers(first, "/readyz", 503, "shop: ")
            await answers(first, "/metrics", 200, 'threefold_protected{system="typo"} 0')

            second = start(here, "protect", "--wait")
            await answers(second, "/readyz", 503, "waiting: another protection service leads")
            assert "commit_wait" not in await answers(second, "/metrics", 200, 'threefold_leader{system="crm"} 0')
            expected = {("shop", "protection"), ("crm", "snapshot")}
            await until(
                lambda: {(each["system"], each["fault"]) for each in hook.accepted} >= expected, "messages", WAIT_S
            )
            assert sum(each["system"] == "shop" for each in hook.accepted) == 1
            first.kill()
            await answers(second, "/readyz", 200)
