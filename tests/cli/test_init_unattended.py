"""`threefold init` and the settings: the limit on the wait, and the receivers of alerts."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from typer.testing import CliRunner

from tests.support.monitoring.receivers import mail_server, webhook
from tests.support.ports import free_port
from threefold.assembly.settings.sections import load
from threefold.cli.main import make_app
from threefold.kernel.errors import BadInput


def init(folder: Path, *options: str) -> dict:
    arguments = ["init", str(folder), "--port", str(free_port(10)), "--json", *options]
    return json.loads(CliRunner().invoke(make_app("init"), arguments, catch_exceptions=False).stdout.splitlines()[-1])


def test_the_options_are_stored_and_each_receiver_gets_a_test(tmp_path: Path) -> None:
    with webhook() as hook, mail_server(tmp_path, "none") as mailbox:
        server = mailbox.settings.split('"')[1]
        mail = ["--alert-email", "ops@example.test", "--smtp-server", server]
        done = init(tmp_path / "dr", "--max-wait", "1 min", "--alert-webhook", hook.url, "--heartbeat", hook.url, *mail)
    assert [each["delivered"] for each in done["receivers"]] == [True, True]
    assert ([each["event"] for each in hook.accepted], len(mailbox.mails), hook.heartbeats) == (["test"], 1, 0)
    assert load(tmp_path / "dr/threefold.toml").system.max_wait.total_seconds() == 60
    assert "secret-path" not in (tmp_path / "dr/threefold.toml").read_text()


@pytest.mark.parametrize(
    ("options", "words"),
    [
        (["--max-wait", "4s"], "at least 5s"),
        (["--max-wait", "30"], "not a duration"),
        (["--alert-webhook", "chat.example"], "invalid --alert-webhook"),
        (["--alert-email", "ops@example.test"], "required together"),
    ],
)
def test_an_invalid_option_creates_nothing(tmp_path: Path, options: list[str], words: str) -> None:
    with pytest.raises(BadInput, match=words):
        init(tmp_path / "dr", *options)
    assert not (tmp_path / "dr").exists()


def test_a_limit_is_refused_where_waiting_commits_are_the_fence(tmp_path: Path) -> None:
    assert init(tmp_path / "dr")["max_wait_seconds"] is None
    config = tmp_path / "dr/threefold.toml"
    plain = config.read_text()
    automatic, catch_up = plain.replace('"confirm"', '"automatic"'), f'{plain}[catch_up]\ntoken = "env:T"\n'
    for text, words in ((automatic, "automatic"), (catch_up, "catch_up")):
        config.write_text(text.replace("[system]", '[system]\nmax_wait = " Forever"'))
        assert load(config).system.max_wait is None
        config.write_text(text.replace("[system]", '[system]\nmax_wait = "30s"'))
        with pytest.raises(BadInput, match=f"max_wait cannot be used with .*{words}"):
            load(config)
