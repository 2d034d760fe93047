"""A running `threefold up` says when a fault begins and ends, and keeps all other lines in its log."""

import io
import logging
from dataclasses import replace

import pytest

from tests.cli.status.test_summary import ALL, GOING_ON
from tests.support.plain_output import assert_plain
from tests.support.statuses import status_of
from threefold.cli.shared.output import Output
from threefold.cli.up.log_printer import LogPrinter
from threefold.cli.up.news import News
from threefold.health.monitor.state_log import StateLog
from threefold.health.monitor.system_condition import SystemCondition
from threefold.health.rules.judgement import Health
from threefold.health.rules.protection import Assessment, Commits, Protection
from threefold.kernel.output.finding import Finding, Severity
from threefold.kernel.process.log_format import LineHandler
from threefold.settings.home_folder import HomeFolder


class Up:
    """The way from a server's event, through its formatted log line, to the terminal."""

    def __init__(self, folder, capsys, monkeypatch):
        monkeypatch.setenv("COLUMNS", "80")
        monkeypatch.setenv("THREEFOLD_LOG", "pretty")
        self._format = LineHandler(io.StringIO()).format
        monkeypatch.delenv("THREEFOLD_LOG")
        self.printer = LogPrinter(Output(), HomeFolder(folder), News(frozenset({"a risky setting"})))
        self.state = StateLog(self.log)
        self._capsys = capsys

    def log(self, event, *, level="info", **facts):
        record = logging.makeLogRecord({"msg": event, "levelname": level.upper(), "facts": facts})
        self.printer("protect", self._format(record))

    def said(self):
        assert_plain(text := self._capsys.readouterr().err)
        return text

    def after(self, status, times=3):
        problems = {each.name: "" if each.answers else f"{each.name} cannot be reached" for each in status.stores}
        for _ in range(times):
            self.state.observe(
                SystemCondition(
                    Health(whole=status.assessment, database=status.assessment, commits=status.assessment), problems
                )
            )
        return self.said()


@pytest.fixture
def up(tmp_path, capsys, monkeypatch):
    return Up(tmp_path, capsys, monkeypatch)


def test_a_failed_store_is_one_line_and_its_return_another(up):
    assert up.after(status_of()) == ""
    (failed,) = up.after(status_of(silent=("S3",))).splitlines()
    (returned,) = up.after(status_of()).splitlines()
    assert failed.endswith("store S3 is unavailable")
    assert returned.endswith("store S3 is available again")


def test_neither_a_set_up_nor_a_single_observation_is_news(up):
    assert up.after(status_of(commits=Commits(None))) + up.after(status_of()) == ""
    assert up.after(status_of(silent=ALL), times=1) + up.after(status_of()) == ""


def test_an_outage_is_told_when_it_begins_gets_worse_and_ends(up):
    up.after(status_of())
    up.log("saves wait: too few stores answer", level="error", reason="S1: away", origin="stores")
    up.log("trying again", level="warning", reason="the connection to the primary was lost")
    begins, _hint = up.after(status_of(silent=ALL)).splitlines()
    assert begins.endswith("nobody can save: the stores S1, S2 and S3 are unavailable")
    assert up.after(status_of(silent=ALL, commits=GOING_ON)).endswith("work goes on unprotected\n")
    assert up.after(status_of(silent=ALL)) == ""
    ends, remains = up.after(status_of(silent=("S1",))).splitlines()
    assert ends.endswith("the protection works again")
    assert "store S1 is unavailable" in remains


def test_an_outage_is_told_if_the_server_has_been_restarted_into_it(up):
    up.after(status_of())
    up.state = StateLog(up.log)
    assert "the protection is interrupted" in up.after(status_of(silent=ALL))
    assert "works again" in up.after(status_of())


def test_a_primary_that_is_replaced_during_an_outage_does_not_end_it(up):
    up.after(status_of())
    up.after(status_of(silent=ALL))
    reason = Finding("not-production", Severity.CRITICAL, "this primary was replaced")
    assert up.after(replace(status_of(), assessment=Assessment(Protection.UNPROTECTED, False, (reason,)))) == ""
    up.log("this primary is not protected", level="error", reason=reason.cause)
    assert "not protected" in up.said()


def test_any_other_fault_is_told_once_with_its_reason_and_hint(up):
    up.after(status_of())
    up.log("a risky setting", level="warning")
    for attempt in range(3):
        up.log("a new fault", level="error", set="docs", reason="it's [red] a=b", hint="threefold list", number=attempt)
    assert up.said() == "warning: a new fault (docs): it's [red] a=b\nhint: threefold list\n"


def test_what_keeps_the_protection_from_starting_is_told(up):
    up.log("waiting for the primary", level="warning", reason="too many clients", origin="database")
    assert "too many clients" in up.said()


def test_every_line_is_in_the_log_and_is_printed_on_request(up, tmp_path, monkeypatch):
    up.log("streaming")
    assert up.said() == ""
    assert "[info] streaming" in (tmp_path / "log/up.log").read_text()
    up.printer.output = Output(verbose=True)
    up.log("streaming")
    assert "streaming" in up.said()
    up.printer.output = Output()
    monkeypatch.setenv("THREEFOLD_LOG", "text")
    up.log("streaming")
    assert "streaming" in up.said()


def test_a_slow_start_and_a_known_warning_with_another_command_are_no_news(up):
    up.log("waiting", level="warning", reason="Threefold does not protect this primary", origin="service")
    up.log("a risky setting. To change it: sudo threefold init dr", level="warning")
    assert up.said() == ""
