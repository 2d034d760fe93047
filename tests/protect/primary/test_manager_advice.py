"""The advice for a cluster reaches every node, and keeps the manager's fail-over."""

import shlex
from dataclasses import replace

import pytest

from threefold.protect.primary.agent_links import WalSender
from threefold.protect.primary.cluster_manager import Manager, PatroniVersion, Tool
from threefold.protect.primary.commit_wait import PrimaryState, problems
from threefold.protect.primary.manager_advice import NAMES, change, hint, standby_names

PATRONI = Manager(
    Tool.PATRONI, "one", replicas=("n2", "n3"), receivers=("barman",), version=PatroniVersion.KEEPS_OUR_NAME
)
OPERATOR = Manager(Tool.CLOUDNATIVEPG, "db", replicas=("db-2", "db-3"))


@pytest.mark.parametrize("current", ["", "n2", "*", "2 (n2,n3)", "ANY 1 (n2,n3)", "FIRST 2 (threefold, absent)"])
def test_with_patroni_commits_wait_for_no_member(current: str) -> None:
    assert standby_names(PATRONI, current=current) == "ANY 1 (threefold)"


def test_with_patroni_a_standby_that_cannot_be_a_member_stays() -> None:
    wanted = standby_names(PATRONI, ["threefold_files"], current="2 (n2, barman)")
    assert wanted == "FIRST 3 (threefold, threefold_files, barman)"


def test_the_command_survives_a_shell_and_yaml() -> None:
    line = change(replace(PATRONI, cluster="it's"), {NAMES: 'FIRST 2 (threefold, "a: #b")'}, slot="threefold_crm")
    assert shlex.split(line) == [
        *("patronictl", "edit-config", "it's", "-s", "synchronous_mode=false"),
        *("-s", "slots.threefold_crm.type=physical", "-p", rf'{NAMES}="FIRST 2 (threefold, \"a: #b\")"'),
    ]
    assert change(PATRONI, {NAMES: ""}) == f"patronictl edit-config one -p {NAMES}=null"


@pytest.mark.parametrize("version", list(PatroniVersion))
@pytest.mark.parametrize("current", ["", "n2"])
def test_the_needed_version_of_patroni_comes_before_the_command(version: PatroniVersion, current: str) -> None:
    manager, wait = replace(PATRONI, version=version), {NAMES: "ANY 1 (threefold)"}
    for text in (change(manager, wait), hint(manager, wait, current=current)):
        before, _, command = text.partition("patronictl edit-config")
        assert ("3.3.2" in before) is (version is not PatroniVersion.KEEPS_OUR_NAME)
        assert ("older than 3.2" in before) is (version is PatroniVersion.BEFORE_3_2)
        assert command.endswith("(threefold)'")
    assert all(line.startswith("# ") and len(line) < 76 for line in change(manager, wait).splitlines()[:-1])
    assert "3.3.2" not in change(manager, {NAMES: ""}) + hint(manager, {"fsync": "on"})


def test_the_manager_gets_a_value_before_alter_system_loses_it() -> None:
    first, *_, last = change(replace(PATRONI, altered=frozenset({"fsync"})), {"fsync": "on"}).splitlines()
    assert first == "patronictl edit-config one -p fsync=on"
    assert last == "ALTER SYSTEM RESET fsync; SELECT pg_reload_conf();"


@pytest.mark.parametrize(
    ("replicas", "current", "number", "members", "instances"),
    [
        ((), "", 1, 0, False),
        (("db-2",), "", 2, 1, True),
        (("db-2", "db-3"), "", 2, 1, False),
        (("db-2", "db-3"), 'ANY 1 ("db-2","db-3","db-1")', 2, 1, False),
        (("db-2", "db-3", "db-4"), 'ANY 2 ("db-2","db-3","db-4","db-1")', 3, 2, False),
    ],
)
def test_with_cloudnativepg_commits_also_wait_for_replicas(
    replicas: tuple[str, ...], current: str, number: int, members: int, instances: bool
) -> None:
    manager = replace(OPERATOR, replicas=replicas)
    text = hint(manager, {NAMES: standby_names(manager, current=current)})
    assert f"number: {number}, maxStandbyNamesFromCluster: {members}, standbyNamesPre: [threefold]," in text
    assert ("instances: 3" in text) is instances


@pytest.mark.parametrize("manager", [PATRONI, OPERATOR])
@pytest.mark.parametrize("names", ["", "n2", "FIRST 2 (threefold, threefold_files)"])
def test_no_hint_of_the_status_has_alter_system(manager: Manager, names: str) -> None:
    senders = (WalSender("threefold", "streaming", "sync", ours=True),)
    state = PrimaryState(False, names, "off", senders=senders, agents=("threefold_files",), manager=manager)
    hints = [each.remedy for each in problems(state, sync=True)]
    assert len(hints) == 2
    assert all(("patronictl edit-config one" in each or "Cluster db: spec:" in each) for each in hints), hints
    assert "ALTER SYSTEM" not in "".join(hints)
