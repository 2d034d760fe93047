"""The leader's messages and metrics about files, in simulated time, and the alert rules for them."""

from __future__ import annotations

import shutil
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from tests.support.monitoring.promtool import check_query
from tests.support.monitoring.simulation import KEYRING, WAITING, Node, World, world
from threefold.health.monitor.files_faults import FilesFaults
from threefold.kernel.output.words import without_data
from threefold.protect.primary.agent_links import AgentLink
from threefold.protect.reports.files_beacon import AgentStatus, SetStatus, WantedSet, files_problem, write_agent

__all__ = ["world"]

NAME = "threefold_files"
LINK = AgentLink(NAME, confirms=True, awaited=True)


async def _report(world: World, **of_set: Any) -> None:
    sets = (SetStatus("media", "/media", waits=True, **of_set),)
    status = AgentStatus(NAME, "web", 1, world.clock.now().isoformat(), "running", sets=sets)
    await write_agent(world.stores, status, KEYRING, world.clock)


async def _leader(world: World) -> Node:
    world.commits = replace(WAITING, agents=(LINK,))
    await _report(world)
    node = Node(world, leads=True)
    node.monitor.files = FilesFaults([WantedSet("media", "/media", NAME, waits=True)], world.clock, 300, 600)
    assert await world.after(90) == []
    assert (node.value("files_agent_up"), node.value("files_protected"), node.value("files_rpo_seconds")) == (1, 1, 0)
    return node


@pytest.mark.parametrize("kind", ["root-missing", "mass-change", "unreadable"])
async def test_a_problem_lasts_until_a_running_agent_no_longer_reports_it(world: World, kind: str) -> None:
    node = await _leader(world)
    await _report(world, problems=(files_problem(kind, "text"),))
    assert await world.after(90) == [f"files/media/{kind} began"]
    world.commits = replace(WAITING, agents=())
    assert await world.after(90) == [f"files-agent/{NAME} began"]
    assert (node.value("files_agent_up"), node.value("files_protected"), node.value("files_fault")) == (0, 0, None)
    world.commits = replace(WAITING, agents=(LINK,))
    await _report(world)
    assert sorted(await world.after(90)) == [f"files-agent/{NAME} ended", f"files/media/{kind} ended"]


async def test_no_message_names_a_file(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    node = await _leader(world)
    sent = []

    async def deliver(channel: object, message: object, now: object) -> str:
        sent.append(repr(message))
        return ""

    monkeypatch.setattr("threefold.health.alerts.notifier.deliver", deliver)
    name = "diagnosis-Ada-Lovelace.pdf"
    kinds = ("root-missing", "unreadable", "link-out", "open-file", "busy-file", "failing", "of-a-later-version")
    problems = tuple(files_problem(kind, f"{name} is at fault", f"exclude {name}", count=7) for kind in kinds)
    backlog = {"pending_files": 1, "pending_paths": (name,), "pending_since": world.clock.now().isoformat()}
    await _report(world, problems=problems, **backlog)
    await world.after(700)

    text = "\n".join(sent)
    for words in ("wait for 7 files", "7 links", "store 7 files", "the lag exceeds", "threefold status"):
        assert words in text
    assert "Lovelace" not in text + node.monitor.not_protecting() + repr(list(node.monitor.samples()))


def test_an_unexpected_error_names_no_file(tmp_path: Path) -> None:
    with pytest.raises(OSError, match="Lovelace") as raised:
        (tmp_path / "Lovelace.pdf").read_bytes()
    text = without_data(raised.value)
    assert text.startswith("unexpected error: FileNotFoundError (No such file or directory) in ")
    assert "Lovelace" not in text


@pytest.mark.parametrize("of_set", [{"pending_files": 1}, {"pending_files": 1, "first_copy": True}, {"starting": True}])
async def test_a_backlog_is_a_fault_only_after_the_limit(world: World, of_set: dict[str, Any]) -> None:
    await _leader(world)
    await _report(world, pending_since=world.clock.now().isoformat(), **of_set)
    assert await world.after(590) == []
    assert await world.after(90) == ["files/media/lag began"]


async def test_commits_that_stop_waiting_are_a_fault_until_the_set_is_removed(world: World) -> None:
    node = await _leader(world)
    world.commits = replace(WAITING, agents=(replace(LINK, awaited=False),))
    assert await world.after(90) == ["files/media/not-awaited began"]
    node.monitor.files = FilesFaults([], world.clock, 300, 600)
    assert await world.after(90) == ["files/media/not-awaited ended"]


@pytest.mark.skipif(not shutil.which("promtool"), reason="needs Prometheus")
@pytest.mark.parametrize(
    ("leader", "in_settings", "firing"), [("stale", "stale", 2), ("1x9", "0x9", 2), ("1x9", "stale", 0)]
)
def test_alerts_outlast_their_metrics_unless_the_set_is_removed(
    tmp_path: Path, leader: str, in_settings: str, firing: int
) -> None:
    series = {
        'threefold_protected{system="crm"}': "1x19",
        'threefold_leader{system="crm"}': f"1x9 {leader}",
        'threefold_files_protected{system="crm", set="media"}': f"0x9 {in_settings}",
        'threefold_files_fault{system="crm", set="media", kind="lag"}': "1x9 stale",
        'threefold_files_agent_up{system="crm", standby="b"}': "0x9 stale",
    }
    check_query(tmp_path, series, 10, 'count(ALERTS{alertstate="firing"}) or vector(0)', 19, {"{}": firing})
