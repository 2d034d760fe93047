"""The processes of a replaced machine agree on one message, which names both hosts."""

from __future__ import annotations

import asyncio
import socket
from dataclasses import replace
from pathlib import Path

import pytest

from tests.support.monitoring.receivers import Hook, webhook
from tests.support.sites.settings_text import load_good
from threefold.health.alerts import replacement_alert
from threefold.health.alerts.notifier import Notifier
from threefold.health.alerts.notifiers import apply_settings, new_notifier
from threefold.health.alerts.replacement_alert import ReplacementAlert
from threefold.health.monitor import guard_faults
from threefold.kernel.clock import SystemClock
from threefold.protect.production.succession import Succession

BY = Succession(1, "recovery", at="2026-01-01T00:00:00+00:00", host="new-host")


def _process(folder: Path, hook: Hook, form: str) -> tuple[Notifier, ReplacementAlert]:
    settings, clock = load_good(folder), SystemClock()
    alerts = settings.alerts.model_copy(update={"webhook": hook.url, "webhook_messages": form})
    settings = settings.model_copy(update={"alerts": alerts})
    notifier = new_notifier("crm", "guard", clock)
    apply_settings(notifier, settings, clock)
    return notifier, ReplacementAlert(notifier, settings, clock)


@pytest.mark.parametrize("form", ["single", "grouped"])
async def test_one_message_for_each_replacement(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, form: str) -> None:
    monkeypatch.setattr(socket, "gethostname", lambda: "old-host")
    with webhook() as hook:
        hook.status = 500
        await _process(tmp_path, hook, form)[1].tell(BY)
        hook.status = 204
        (notifier, one), (_, other) = (_process(tmp_path, hook, form) for _ in range(2))
        await asyncio.gather(one.tell(BY), other.tell(BY))
        await notifier.announce(guard_faults.unlimited("this primary was replaced", ""))
        await _process(tmp_path, hook, form)[1].tell(BY)
        (message,) = hook.accepted
        assert (message["id"], message["fault"]) == (hook.rejected[0]["id"], "not-production/old-host")
        assert "at old-host" in message["summary"]
        assert "on new-host" in message["summary"]
        assert ("stage" in message) is (form == "grouped")

        # The machine takes over again. Its guard learns that late, and later it is replaced a second time.
        await one.withdraw()
        await other.withdraw()
        await other.tell(BY)
        await other.tell(replace(BY, number=3, at="2026-02-01T00:00:00+00:00"))
        assert [each["event"] for each in hook.accepted] == ["fault_began", "fault_ended", "fault_began"]


async def test_a_process_without_its_folder_does_not_repeat_itself(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(replacement_alert, "_RETRY_S", 0.0)
    with webhook() as hook:
        _, alert = _process(tmp_path, hook, "single")
        (tmp_path / "guard").write_text("no folder")
        for _ in range(2):
            await alert.tell(BY)
        assert len(hook.accepted) == 1
