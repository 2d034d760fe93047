"""`threefold alerts test`, and e-mail through a real SMTP server."""

from __future__ import annotations

import json
import re
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from unittest.mock import Mock

import pytest

from tests.support.monitoring.receivers import PASSWORD, UNKNOWN_ADDRESS, mail_server, webhook
from tests.support.processes import Process
from tests.support.token_server import USER, oauth_smtp, token_server
from threefold.features.undo.undo_health import MassChangeSender
from threefold.features.undo.watcher_beacon import Alert
from threefold.health.alerts.alerts_wiring import channels_of
from threefold.health.alerts.channels import deliver
from threefold.health.alerts.messages import trial_message
from threefold.health.checks.receivers import check_connections, check_delivery
from threefold.kernel.errors import BadInput
from threefold.settings.sections.sections import load

pytestmark = pytest.mark.filterwarnings("ignore:Session.login_data")
NOW = datetime(2026, 1, 2, tzinfo=UTC)
OPS = 'email = "ops@example.test"\n'


def _settings(folder: Path, alerts: str) -> Path:
    stores = "".join(f'[[store]]\nname = "S{n}"\nurl = "s3://bucket{n}"\n' for n in (1, 2, 3))
    text = f'[system]\nname = "crm"\ndsn = ""\n[keys]\nmaster = "file:none"\n{stores}[alerts]\n{alerts}'
    (folder / "threefold.toml").write_text(text)
    return folder / "threefold.toml"


async def _mail(folder: Path, server: str) -> str:
    (channel,) = channels_of(load(_settings(folder, OPS + server))).values()
    return await deliver(channel, trial_message("crm", "id", "host"), NOW)


@pytest.mark.parametrize(("tls", "password"), [("starttls", PASSWORD), ("tls", "pässwort"), ("none", "")])
async def test_mail_is_delivered(tmp_path, monkeypatch, tls: str, password: str) -> None:
    monkeypatch.setenv("SMTP_PASSWORD", password)
    with mail_server(tmp_path, tls, password) as mailbox:
        assert await _mail(tmp_path, mailbox.settings) == ""
    assert [(mail["To"], mail["Subject"]) for mail in mailbox.mails] == [
        ("ops@example.test", "[Threefold] crm: test message")
    ]


async def test_a_password_outside_ascii_reaches_a_server_without_plain(tmp_path, monkeypatch) -> None:
    monkeypatch.setenv("SMTP_PASSWORD", "pä€")
    with mail_server(tmp_path, password="pä€", auth_exclude_mechanism=["PLAIN"]) as mailbox:
        assert await _mail(tmp_path, mailbox.settings) == ""
    assert len(mailbox.mails) == 1


async def test_nothing_is_sent_without_verified_tls_and_a_valid_login(tmp_path, monkeypatch) -> None:
    monkeypatch.delenv("SMTP_PASSWORD", raising=False)
    with mail_server(tmp_path) as mailbox:
        assert "SMTP_PASSWORD is not set" in await _mail(tmp_path, mailbox.settings)
        monkeypatch.setenv("SMTP_PASSWORD", "a wrong one")
        assert "the login was rejected for alerts: 535 5.7.8" in await _mail(tmp_path, mailbox.settings)
        assert "not trusted" in await _mail(tmp_path, re.sub("smtp_ca_file.*", "", mailbox.settings))
        assert "mismatch" in await _mail(tmp_path, mailbox.settings.replace("127.0.0.1", "localhost"))
    with mail_server(tmp_path, "none") as plain:
        assert "STARTTLS" in await _mail(tmp_path, re.sub("smtp_tls.*", "", plain.settings))
    assert mailbox.mails == plain.mails == []


async def test_mail_is_delivered_with_oauth(tmp_path) -> None:
    with token_server() as tokens, oauth_smtp(tokens, tmp_path / "pem") as smtp:
        alerts = f'{OPS}{smtp.settings}smtp_ca_file = "pem"\n{tokens.settings("alerts", tmp_path)}'
        (channel,) = channels_of(load(_settings(tmp_path, alerts))).values()

        async def send() -> tuple[str, int]:
            return await deliver(channel, trial_message("crm", "id", "host"), NOW), len(tokens.requests)

        assert [await send(), await send()] == [("", 1)] * 2
        tokens.valid.clear()
        assert await send() == ("", 2)
        smtp.refusal = "535 5.7.3 Authentication unsuccessful"
        reason, requests = await send()
    assert f"{smtp.refusal} (hidden) (hidden); hint: check the application's permission" in reason
    assert (smtp.senders, requests) == ([USER] * 3, 3)


async def test_a_mass_change_is_mailed_once_while_the_webhook_is_retried(tmp_path) -> None:
    alert = Alert("1-2", 2, NOW.isoformat(), "büro\r\nBcc: x@example.test", 9, [], "rows", "9 deleted", "undo 2")
    with mail_server(tmp_path, "none") as mailbox, webhook() as hook:
        settings = load(_settings(tmp_path, f'{OPS}{mailbox.settings}webhook = "{hook.url}"'))
        sender, hook.status = MassChangeSender("crm", channels_of(settings)), 500
        assert await sender.send(alert, NOW) == "HTTP status 500"
        hook.status = 204
        assert await sender.send(alert, NOW) == ""
    (mail,) = mailbox.mails
    assert mail["Subject"] == "[Threefold] crm: mass change in database büro Bcc: x@example.test"
    assert "`undo 2`" in mail.get_content()
    assert [each["event"] for each in hook.accepted] == ["mass_change"]


async def _post(folder: Path, url: str, text: str = "", more: str = "") -> str:
    (channel,) = channels_of(load(_settings(folder, f'webhook = "{url}"\n{more}'))).values()
    return await deliver(channel, replace(trial_message("crm", "id", "host"), text=text), NOW)


async def test_each_chat_service_gets_a_body_that_it_can_show(tmp_path) -> None:
    text = "one <users/all>\n" + "x" * 5000 + "`undo`"
    with webhook() as hook:
        for path, more in (
            ("/services/T0/B0/key", ""),
            ("/powerautomate/automations/direct/workflows/6e/triggers/manual/paths/invoke?api-version=1&sig=s", ""),
            ("/relay", 'webhook_format = "teams"'),
            ("/v1/spaces/AAAA/messages?key=k&token=t", ""),
            ("/api/webhooks/123/token", ""),
            ("/api/webhooks/123/token/slack", ""),
        ):
            assert await _post(tmp_path, hook.url + path, text, more) == ""
    plain, teams, chosen, google, discord, as_slack = hook.accepted
    assert plain == as_slack == {"event": "test", "system": "crm", "text": text, "id": "id"}
    assert (teams, teams["type"]) == (chosen | plain, "message")
    (attachment,) = teams["attachments"]
    assert attachment["contentType"] == "application/vnd.microsoft.card.adaptive"
    assert [block["inlines"][0]["text"] for block in attachment["content"]["body"]] == text.splitlines()
    assert (list(google), "<users/" in google["text"], len(google["text"]) <= 4000) == (["text"], False, True)
    assert (len(discord["content"]) <= 2000, discord["content"][-6:]) == (True, "`undo`")


@pytest.mark.parametrize(
    ("answer", "reason"),
    [
        (b"ok", ""),
        (b'{"code": 200, "msg": "saved"}', ""),
        (b'{"errcode": 0, "errmsg": "ok"}', ""),
        (b'{"errcode": 40008, "errmsg": "invalid message type"}', "error code 40008"),
        (b'{"code": 19002, "msg": "params error"}', "error code 19002"),
        (b'{"ok": false}', '"ok": false'),
    ],
)
async def test_a_test_message_fails_for_an_error_in_the_answer(tmp_path, answer: bytes, reason: str) -> None:
    with webhook() as hook:
        hook.status, hook.answer = 200, answer
        assert await _post(tmp_path, hook.url) == (reason and f"HTTP status 200, but the answer has {reason}")


async def test_check_warns_of_a_receiver_whose_secret_is_missing(tmp_path, monkeypatch) -> None:
    found = load(_settings(tmp_path, 'webhook = "env:ALERT_URL"'))
    (finding,) = await check_delivery(Mock(settings=found, delivery_failures=dict))
    assert "ALERT_URL" in finding.text
    monkeypatch.setenv("ALERT_URL", "https://chat.example/hook")
    assert await check_delivery(Mock(settings=found, delivery_failures=dict)) == []


async def test_receivers_are_tried_without_a_message(tmp_path, monkeypatch) -> None:
    async def failing() -> list[str]:
        found = await check_connections(Mock(settings=settings, delivery_failures=dict, in_leader=False))
        return [each.id.removeprefix("alerts-unreachable/") for each in found]

    monkeypatch.setenv("SMTP_PASSWORD", PASSWORD)
    with mail_server(tmp_path) as mailbox:
        with webhook() as hook:
            alerts = f'webhook = "{hook.url}"\nemail = ["ops@example.test", "{UNKNOWN_ADDRESS}"]\n{mailbox.settings}'
            settings = load(_settings(tmp_path, alerts))
            assert await failing() == [UNKNOWN_ADDRESS]
        monkeypatch.setenv("SMTP_PASSWORD", "an expired one")
        assert await failing() == ["ops@example.test", UNKNOWN_ADDRESS, "webhook"]
    assert (mailbox.mails, hook.accepted, hook.heartbeats) == ([], [], 0)


async def test_the_command_reports_each_receiver(tmp_path) -> None:
    async def run(alerts: str) -> tuple[int, str]:
        arguments = ["-m", "threefold", "alerts", "test", "--json", "--config", _settings(tmp_path, alerts)]
        process = Process(arguments, tmp_path / "log", {})
        return await process.ended(), process.output

    with mail_server(tmp_path, "none") as mailbox, webhook() as hook:
        assert (await run(""))[0] == 2
        assert (await run(f'webhook = "{hook.url}"'))[0] == 0
        code, output = await run(f'email = ["{UNKNOWN_ADDRESS}", "ops@example.test"]\n{mailbox.settings}')
    rejected, accepted = next(json.loads(line) for line in output.splitlines() if '"result"' in line)["receivers"]
    assert (code, rejected["delivered"], accepted["delivered"], len(mailbox.mails)) == (1, False, True, 1)
    assert "550 no such user" in rejected["reason"]
    assert [each["event"] for each in hook.accepted] == ["test"]


@pytest.mark.parametrize(
    ("alerts", "error"),
    [
        (OPS, "required together"),
        ('email = "a@b, c@d"', "not an e-mail address"),
        ('smtp_server = "mail"', "HOST:PORT"),
        ('smtp_user = "a"', "required together"),
        ('smtp_password = "plain"', "not a reference"),
        ('smtp_user = "a"\nsmtp_password = "env:B"\nsmtp_tls = "none"', "requires TLS"),
    ],
)
def test_incomplete_settings_are_refused(tmp_path, alerts: str, error: str) -> None:
    with pytest.raises(BadInput, match=error):
        load(_settings(tmp_path, alerts))
