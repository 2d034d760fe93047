"""A planned stop sends no last alert, however late the successor comes."""

from __future__ import annotations

import signal
import sys
from types import SimpleNamespace

import pytest

from tests.support.sites.guarded import guarded
from threefold.health.alerts.last_alert import LastAlert
from threefold.host.up import hand_over
from threefold.kernel.process.stop_mark import POWER_OFF, STOP_MARK


@pytest.mark.parametrize(
    ("dsn", "is_silent"),
    [
        ("host=/run/postgresql", True),
        ("host=db.invalid hostaddr=::1", True),
        ("host=db.invalid", False),
        ("host=/run/postgresql,db.invalid", False),
        ("hostaddr=203.0.113.9", False),
        ("service=crm", False),
    ],
)
def test_a_reboot_is_silent_only_if_postgresql_stops_too(tmp_path, monkeypatch, dsn, is_silent) -> None:
    monkeypatch.setenv(STOP_MARK, str(tmp_path / "planned"))
    for suffix in ("", POWER_OFF):
        (tmp_path / f"planned{suffix}").touch()
    settings = SimpleNamespace(system=SimpleNamespace(name="crm", dsn=dsn))
    assert LastAlert(settings, "threefold", lambda: True)._is_planned() is is_silent


async def test_an_agent_ends_cleanly_after_pip_has_removed_its_files(monkeypatch) -> None:
    events = []
    monkeypatch.setitem(sys.modules, f"{LastAlert.__module__}_sender", None)
    monkeypatch.setattr(f"{LastAlert.__module__}.log_event", lambda event, **_: events.append(event))
    monkeypatch.setattr(f"{LastAlert.__module__}.guard_files", lambda _: SimpleNamespace(role=lambda: None))
    monkeypatch.setattr(LastAlert, "_is_planned", lambda _: False)
    async with LastAlert(None, "threefold_files", lambda: True):
        pass
    assert events == ["cannot send a last alert: the installation has changed"]
    with pytest.raises(ImportError):  # the server imports the sender at its start
        LastAlert(None, "threefold", lambda: True)


@pytest.mark.slow
async def test_only_an_unplanned_stop_sends_a_last_alert() -> None:
    async with guarded(max_wait="forever", files=False) as system:
        here, mark = system.here, system.here.home / "planned"

        async def is_stop_reported() -> bool:
            system.protect.signal(signal.SIGTERM)
            await system.protect.ended()
            system.protect = await here.protect()
            return any("has ended" in each["text"] for each in system.hook.accepted)

        here.secrets[STOP_MARK] = str(mark)  # the next processes are services
        hand_over.request(here.home, ["protect"])
        assert not await is_stop_reported()
        mark.touch()
        assert not await is_stop_reported()
        mark.unlink()
        assert await is_stop_reported()
