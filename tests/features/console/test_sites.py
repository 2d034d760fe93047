"""The decisions and the live part of the page Sites, without servers."""

from __future__ import annotations

import json
from dataclasses import replace
from datetime import datetime
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from tests.support.failover.samples import AT, agent_status, leader_status, switch_until
from threefold.features.console.actions.all_actions import ACTIONS
from threefold.features.console.actions.switch_actions import works
from threefold.features.console.console_visit import TEMPLATES
from threefold.features.console.jobs.job_record import OUTPUT, ConsoleJob
from threefold.features.console.pages.sites_page import context_of
from threefold.features.failover.deficiency import Deficiency
from threefold.features.failover.failover_wiring import lock_data_dir
from threefold.features.failover.switch_host import why_not_here
from threefold.features.failover.switching.switch_request import SwitchRequest
from threefold.health.rules.protection import Assessment, Protection
from threefold.health.status.system_status import ProtectionStatus, Sites
from threefold.protect.sites.switch_steps import Switches
from threefold.recover.folder.marker import MARKER
from threefold.settings.sections.sections import Settings, Site, load

NO_SWITCH = Sites(active=Switches().active("office"))


@pytest.fixture
def settings(tmp_path: Path) -> Settings:
    text = '[system]\nname = "crm"\nsite = "office"\ndsn = "host=127.0.0.1"\n[keys]\nmaster = "file:key"\n'
    text += '[recovery]\nsite = "cloud"\ndata_dir = "standby"\n'
    for name in ("S1", "S2", "S3"):
        text += f'[[store]]\nname = "{name}"\nurl = "s3://{name.lower()}-dr/crm"\nprovider = "own-{name}"\n'
    (tmp_path / "threefold.toml").write_text(text)
    return load(tmp_path / "threefold.toml")


def _html(settings: Settings, *, operator: bool = True, **sites: Any) -> str:
    assessment = Assessment(Protection.UNKNOWN, protected=False, reasons=())
    status = ProtectionStatus(
        system="crm",
        site="office",
        at=datetime.fromisoformat(AT),
        assessment=assessment,
        sites=replace(NO_SWITCH, **sites),
    )
    visit = SimpleNamespace(is_operator=operator, base="/link/s/crm", root="/link")
    return TEMPLATES.get_template("sites_live.html").render(context_of(status, settings), visit=visit)


def _during(step: str) -> dict[str, Any]:
    switches = Switches((switch_until(step),))
    return {"switches": switches, "active": switches.active("office"), "since_order_s": 60}


def test_an_unreadable_journal_names_no_active_site(settings: Settings) -> None:
    html = _html(settings, active=None, trouble="too few stores answer")
    assert "The active site is unknown" in html
    assert "Active site" not in html
    assert "/actions/" not in html


def test_the_report_of_a_silent_agent_is_not_shown_as_current(settings: Settings) -> None:
    agent = agent_status(verdict="healthy", sentence="<b>answers", position={"replayed": "0/5000", "streaming": True})
    current, silent = (_html(settings, agents={"cloud": agent}, ages={"cloud": age}) for age in (1, 60))
    assert "&lt;b&gt;answers" in current
    assert "follows the database" in current
    assert "0/5000" not in current
    assert "Fail over to cloud" in current
    assert "silent for 1 min" in silent
    assert "healthy" not in silent
    assert "follows the database" not in silent
    assert "Fail over" not in silent


def test_a_missing_standby_does_not_contradict_the_protection(settings: Settings) -> None:
    def shown(**missing: str) -> str:
        agent = agent_status(role="active", deficiency=Deficiency().observe(0, missing).record())
        return _html(settings, agents={"cloud": agent}, ages={"cloud": 1})

    assert 'tone-amber"><span><strong>Deficient for a fail-over:' in shown(standby="")
    assert "does not affect the protection" in shown(standby="")
    assert 'tone-red"><span><strong>Deficient:' in shown(standby="", unprotected="")
    assert "does not affect the protection" not in shown(standby="", unprotected="")


def test_only_the_possible_ways_on_are_offered(settings: Settings, tmp_path: Path) -> None:
    def offered(step: str, **more: Any) -> list[str]:
        html = _html(settings, **_during(step), **more)
        return [name for name in ("continue", "abandon") if f"/actions/{name}-switch" in html]

    assert offered("fenced") == ["continue", "abandon"]
    assert offered("fenced", agents={"cloud": agent_status(role="switching")}, ages={"cloud": 1}) == ["abandon"]
    assert offered("fenced", operator=False) == []
    assert offered("promoting") == ["continue"]
    assert offered("protected") == []
    with lock_data_dir(tmp_path / "standby"):
        assert offered("promoting") == []


def test_a_further_switch_is_possible_from_the_promotion_on(settings: Settings, tmp_path: Path) -> None:
    job = ConsoleJob(tmp_path, "failover", "", [], "", "", AT)
    for step, blocks in (("ordered", True), ("fenced", True), ("promoting", False), ("serving", False)):
        with (tmp_path / OUTPUT).open("a") as output:
            print(json.dumps({"type": "progress", "step": step}), file=output)
        assert {ACTIONS[name].blocks_group(job) for name in ("failover", "failback", "continue-switch")} == {blocks}
        assert ("restore and switch to office" in _html(settings, **_during(step))) is not blocks
    assert ACTIONS["recover-application"].blocks_group(job)


@pytest.mark.parametrize(
    ("verdict", "streams", "expected"),
    [("healthy", False, True), ("site-failure", True, False), ("unknown", True, True), ("unknown", False, False)],
)
def test_the_draas_server_decides_if_the_agent_has_no_verdict(verdict: str, streams: bool, expected: bool) -> None:
    leader = leader_status(state="streaming" if streams else "waiting-for-primary")
    active = Switches().active("office")
    assert works(SwitchRequest("cloud", active, True, agent_status(verdict=verdict), None, leader, False)) == expected


def test_this_machine_cannot_take_over_next_to_a_read_only_folder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("os.access", lambda path, _: path != tmp_path)  # root may write despite any mode
    assert f"`{tmp_path}` cannot be written" in why_not_here(Site("cloud", "", "127.0.0.1:5433", tmp_path / "a/data"))


def test_no_primary_starts_in_the_container(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("THREEFOLD_IMAGE", "1")
    assert "would end with it" in why_not_here(Site("cloud", "", "127.0.0.1:5433", tmp_path))


def test_this_machine_takes_over_only_into_an_empty_folder_or_a_standby(tmp_path: Path) -> None:
    site = Site("cloud", "", "127.0.0.1:5433", tmp_path)
    assert why_not_here(site) == ""
    assert "another machine" in why_not_here(site, promoting=True)
    assert "not configured" in why_not_here(replace(site, data_dir=None))
    (tmp_path / "PG_VERSION").touch()
    (tmp_path / MARKER).write_text('{"standby": true, "finished": true}')
    assert "neither empty nor a standby" in why_not_here(site)
    assert why_not_here(site, promoting=True) == ""
    (tmp_path / "standby.signal").touch()
    assert why_not_here(site) == ""
