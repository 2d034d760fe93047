"""After `threefold down --release`, `status` and `down` name the one command that undoes it."""

from dataclasses import replace
from unittest.mock import AsyncMock

import pytest

from tests.support.statuses import status_of
from threefold.cli.down import leave
from threefold.cli.down.options import DownOptions
from threefold.cli.status import summary
from threefold.cli.status.released import with_release_as_cause
from threefold.health.rules.judgement import Core, Setup, Surroundings, judge
from threefold.health.rules.protection import Commits, LeaderSeen
from threefold.host.postgres_setup import primary_steps
from threefold.host.postgres_setup.existing_primary import ExistingPrimary
from threefold.kernel.output.finding import Finding, Severity
from threefold.protect.primary.commit_wait import PrimaryState, problems
from threefold.settings.sections.sections import load

RELEASED = Commits(problems(PrimaryState(False, "", "on"), sync=True), guard="")
STOPPED = LeaderSeen("stopped", "", 7.0)


@pytest.fixture
def settings(tmp_path):
    text = f'[system]\nname = "crm"\ndsn = "host={tmp_path}"\n[keys]\nmaster = "file:key"\n'
    text += "".join(f'[[store]]\nname = "S{each}"\nurl = "s3://bucket{each}"\n' for each in "123")
    (tmp_path / "threefold.toml").write_text(text)
    (tmp_path / "up.lock").touch()
    return load(tmp_path / "threefold.toml")


def shown(settings, commits=RELEASED, seen=STOPPED, silent=(), faults=()):
    status = status_of(silent=silent, leader=None)
    health = judge(Core(commits, seen, status.stores), Surroundings(Setup(limit_s=30), faults=faults))
    status = replace(status, assessment=health.whole, acceptable=health.acceptable)
    return summary.protection_lines(with_release_as_cause(status, settings, stores_stopped=bool(silent)))


@pytest.mark.parametrize(("seen", "silent"), [(STOPPED, ()), (None, ("S1", "S2", "S3"))])
def test_a_release_is_one_cause_with_one_command(settings, seen, silent):
    cause, hint = shown(settings, seen=seen, silent=silent)
    assert cause.endswith(": Threefold is stopped, and saves do not wait for the stores")
    assert hint.endswith(f"threefold up {settings.folder} --admin postgres")


def test_a_release_hides_no_other_fault(settings):
    assert "- the disk fills" in shown(settings, faults=[Finding("slots", Severity.WARNING, "the disk fills")])


@pytest.mark.parametrize("state", [{"commits": Commits(())}, {"seen": LeaderSeen("streaming", "", 1.0)}])
def test_a_stop_or_an_empty_setting_alone_is_no_release(settings, state):
    assert "--admin" not in "".join(shown(settings, **state))


def test_the_command_installs_the_services_that_the_last_release_has_removed(settings, monkeypatch, capsys):
    class Released(ExistingPrimary):
        async def commits(self):
            return primary_steps.CommitSettings("", "on", frozenset())

    def names_service(units, *, released):
        monkeypatch.setattr(leave, "_release", lambda *_: ({"released": released}, None))
        monkeypatch.setattr(leave, "remove_services", lambda *_: units)
        leave.leave(DownOptions(folder=settings.folder, release=True), list)
        return {"--admin postgres --service" in each for each in (capsys.readouterr().out, shown(settings)[1])}

    monkeypatch.setattr(leave, "withdraw_open_fork", AsyncMock())
    monkeypatch.setattr(leave, "primary_to_release", AsyncMock(return_value=Released(f"host={settings.folder}")))
    assert names_service(["threefold-protect@crm.service"], released=True) == {True}
    assert names_service([], released=False) == {True}
    assert names_service([], released=True) == {False}
