"""`threefold init --desk` refuses what could not work on the day, and the desk keeps testing its mail server."""

from __future__ import annotations

import asyncio
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.support.command_line import last_line, threefold
from tests.support.crm.smtp_server import smtp_server
from tests.support.ports import free_port
from threefold.assembly.settings.sections import load
from threefold.cli.init.desk import _asked
from threefold.workflows.checks.desk import check_mail
from threefold.workflows.status.setup_list import setup_list

ANSWERS = "--administrator ada@example.com --company Acme --sender help@example.com --smtp-server 127.0.0.1:1"


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--desk desk.example.com", "needs --administrator, --company, --sender, --smtp-server"),
        (f"--desk http://desk.example.com {ANSWERS}", "https://"),
        (f"--desk desk.example.com {ANSWERS} --sender Acme", "invalid --sender"),
        (f"--desk desk.example.com {ANSWERS} --tls-certificate any.pem", "port 443"),
        ("--company Acme", "is for a new emergency desk"),
    ],
)
def test_wrong_options_make_no_folder(tmp_path: Path, options: str, message: str) -> None:
    done = threefold("init", "desk", "--json", *options.split(), cwd=tmp_path)
    assert (done.returncode, list(tmp_path.iterdir())) == (2, [])
    assert message in last_line(done)["error"]


def test_a_terminal_asks_again() -> None:
    answers, said = ["ada", "ada@example.com"], []
    dialogue = SimpleNamespace(interactive=True, ask=lambda _: answers.pop(0), say=said.append)
    assert _asked("administrator", dialogue) == "ada@example.com"
    assert "not an e-mail address" in said[0]


def test_the_mail_server_is_tested_with_the_sender_of_the_notices(tmp_path: Path) -> None:
    with smtp_server() as inbox:
        options = f"--desk http://localhost:{free_port(9)} {ANSWERS} --smtp-server 127.0.0.1:{inbox.port}"
        assert threefold("init", "desk", *options.split(), cwd=tmp_path).returncode == 0
        context = SimpleNamespace(settings=load(tmp_path / "desk/threefold.toml"), in_leader=False)
        assert [each.is_fault for each in asyncio.run(check_mail(context))] == [False]
    (alert,) = inbox.received
    assert "help@example.com" in alert.message["From"]
    assert [each.is_fault for each in asyncio.run(check_mail(context))] == [True]


def test_a_desk_is_watched_only_when_a_site_has_connected(tmp_path: Path) -> None:
    threefold("init", "desk", "--desk", f"http://localhost:{free_port(9)}", *ANSWERS.split(), cwd=tmp_path)
    settings = load(tmp_path / "desk/threefold.toml")
    assert "watch" not in [each.key for each in setup_list(settings, None) if each.done]
    (tmp_path / "desk/crm").mkdir()
    (tmp_path / "desk/crm/desk.json").write_text("{}")
    assert "watch" in [each.key for each in setup_list(settings, None) if each.done]
