"""The statements and lines for an existing primary."""

import pytest

from threefold.host.postgres_setup.primary_steps import CommitSettings, wait_settings
from threefold.kernel.errors import Refused
from threefold.protect.primary.manager_advice import names_without_ours, released_names

AGENT = ["threefold_files"]


def _commits(names: str, level: str | None = "on") -> CommitSettings:
    return CommitSettings(names, level, frozenset())


@pytest.mark.parametrize(
    ("current", "agents", "wanted"),
    [
        ("", [], "ANY 1 (threefold)"),
        ("", AGENT, "FIRST 2 (threefold, threefold_files)"),
        ("threefold", [], None),
        ("ANY 1 (threefold)", AGENT, "FIRST 2 (threefold, threefold_files)"),
        ("ANY 1 (threefold, threefold_files)", AGENT, "FIRST 2 (threefold, threefold_files)"),
        ("FIRST 2 (threefold, threefold_files)", [], "ANY 1 (threefold)"),
        ("replica", AGENT, "FIRST 3 (threefold, threefold_files, replica)"),
    ],
)
def test_the_wait_keeps_other_standbys(current: str, agents: list[str], wanted: str | None) -> None:
    assert wait_settings(_commits(current), agents, sync=True).get("synchronous_standby_names") == wanted


@pytest.mark.parametrize("current", ["ANY 1 (a, b)", "a, b", "*", "FIRST 1 (threefold, a)"])
def test_a_choice_among_other_standbys_is_never_replaced(current: str) -> None:
    with pytest.raises(Refused, match="lets PostgreSQL choose"):
        wait_settings(_commits(current), AGENT, sync=True)


@pytest.mark.parametrize(
    ("level", "sync", "wanted"), [("off", True, "on"), ("on", False, "remote_write"), (None, True, None)]
)
def test_the_wait_includes_synchronous_commit(level: str | None, sync: bool, wanted: str | None) -> None:
    assert wait_settings(_commits("threefold", level), [], sync=sync).get("synchronous_commit") == wanted


def test_another_standby_keeps_its_guarantee_and_blocks_no_new_commits() -> None:
    assert "synchronous_commit" not in wait_settings(_commits("replica", "on"), [], sync=False)
    with pytest.raises(Refused, match="remote_apply"):
        wait_settings(_commits("replica", "remote_apply"), [], sync=True)
    with pytest.raises(Refused, match="replica does not confirm"):
        wait_settings(_commits("replica", "local"), [], sync=True)
    assert (
        wait_settings(CommitSettings("Replica", "local", frozenset({"Replica"})), [], sync=True)["synchronous_commit"]
        == "on"
    )


@pytest.mark.parametrize(
    ("current", "released"),
    [
        ("ANY 1 (threefold)", ""),
        ("FIRST 2 (threefold, threefold_files)", ""),
        ("FIRST 3 (threefold, threefold_files, replica)", 'FIRST 1 ("replica")'),
        ("", None),
        ("replica", None),
        ("ANY 1 (threefold, replica)", None),
    ],
)
def test_the_release_removes_only_our_standbys(current: str, released: str | None) -> None:
    assert released_names(current) == released


@pytest.mark.parametrize(
    ("current", "others"),
    [
        ("FIRST 1 (threefold, replica)", 'FIRST 1 ("replica")'),
        ("any 1 (threefold, r1, r2)", 'ANY 1 ("r1", "r2")'),
        ("FIRST 3 (threefold, threefold_files, r1)", 'FIRST 1 ("r1")'),
        ("threefold, *", ""),
    ],
)
def test_the_way_out_also_removes_a_name_that_commits_need_only_while_it_is_connected(current, others) -> None:
    assert names_without_ours(current) == others
