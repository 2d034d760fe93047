"""The webhook with receivers that misbehave; the log with repeated requests and stores that fail; the settings."""

from __future__ import annotations

import asyncio
import hmac
import json
import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from dataclasses import dataclass, field
from datetime import timedelta
from pathlib import Path

import pytest

from tests.support.ports import free_port
from tests.support.sites.calls import Host, settings_with
from tests.support.storage.stored_data import CLOCK
from tests.support.waiting import delay, outlast, until
from threefold.cli.shared.common import settings_for_disaster
from threefold.cli.shared.options import KeyOptions
from threefold.features.calls import call_switch
from threefold.kernel.errors import BadInput, Unavailable
from threefold_crm.demo.telephone import telephone_system


@dataclass
class Receiver:
    """``answer``: a status line with headers; "hang", "drip" or "close"."""

    answer: str = "204 No Content"
    requests: list[tuple[dict[str, str], bytes]] = field(default_factory=list)

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            head = (await reader.readuntil(b"\r\n\r\n")).decode().lower()
            headers = dict(re.findall(r"^([\w-]+): (.*)\r$", head, re.MULTILINE))
            self.requests.append((headers, await reader.readexactly(int(headers.get("content-length", 0)))))
            while self.answer in {"hang", "drip"}:
                writer.write(b"H" if self.answer == "drip" else b"")
                await delay(0.05)
            if self.answer != "close":
                writer.write(f"HTTP/1.1 {self.answer}\r\nContent-Length: 0\r\n\r\n".encode())


@asynccontextmanager
async def webhook(folder: Path, more: str = "") -> AsyncIterator[tuple[Host, Receiver]]:
    receiver, port = Receiver(), free_port()
    for name, secret in (("url", f"http://127.0.0.1:{port}/hidden-path"), ("secret", "the signing key")):
        (folder / name).touch(mode=0o600)
        (folder / name).write_text(secret)
    with closing(await asyncio.start_server(receiver.serve, "127.0.0.1", port)):
        yield Host(folder, f'[calls]\nwebhook = "file:url"\nsecret = "file:secret"\n{more}'), receiver
        receiver.answer = "close"
        await outlast(0.06)  # a hanging response ends


async def test_the_request_is_signed_and_names_the_centre(tmp_path: Path) -> None:
    async with webhook(tmp_path) as (host, receiver):
        assert (await host.switch("second", "an id\r\nX-Other: 1")).ok
        ((headers, body),) = receiver.requests
        signature, message = dict(part.split("=") for part in headers["webhook-signature"].split(",")), json.loads(body)
        assert signature["v1"] == hmac.digest(b"the signing key", f"{signature['t']}.".encode() + body, "sha256").hex()
        assert message.keys() == {"event", "system", "text", "id", "at", "to", "by", "reason"}
        assert (message["to"], message["by"], message["id"]) == ("second", "Ada", headers["webhook-id"])
        status = await host.process().status()
        assert (status.position, status.wanted, status.differs) == (None, "second", False)


@pytest.mark.parametrize(
    ("answer", "outcome", "text"),
    [
        ("500 Error", "failed", "HTTP status 500"),
        ("307 Moved\r\nLocation: /elsewhere", "failed", "HTTP status 307"),
        ("504 Timeout", "unknown", "gateway timed out"),
        ("hang", "unknown", "no answer within 1 s"),
        ("drip", "unknown", "no answer within 1 s"),
        ("close", "unknown", "has not confirmed"),
    ],
)
async def test_a_receiver_that_does_not_confirm_is_logged(tmp_path: Path, answer: str, outcome: str, text: str) -> None:
    async with webhook(tmp_path, 'timeout = "1s"' if answer in {"hang", "drip"} else "") as (host, receiver):
        receiver.answer = answer
        record = await host.switch("second")
        assert (record.outcome, text in record.text, len(receiver.requests)) == (outcome, True, 1), record
        assert "hidden-path" not in json.dumps(record.as_record())
        assert await host.process().log() == [record]
        status = await host.process().status()
        assert (status.wanted, "unknown where calls go" in status.text) == ("main", outcome == "unknown")


@pytest.mark.parametrize("answer", ["200 OK", "500 Error"])
async def test_a_request_is_carried_out_once_also_by_another_process(tmp_path: Path, answer: str) -> None:
    async with webhook(tmp_path) as (host, receiver):
        receiver.answer = answer
        first = await host.switch("second", "request 1")
        await host.switch("main", "request 2")
        assert await host.switch("second", "request 1") == first
        assert [each.id for each in await host.process().log()] == ["request 1", "request 2"]
        assert len(receiver.requests) == 2


@pytest.mark.parametrize("replaced", [False, True])
async def test_an_interrupted_switch_is_logged_and_finished_unless_a_later_one_exists(
    tmp_path: Path, replaced: bool
) -> None:
    async with webhook(tmp_path) as (host, receiver):
        receiver.answer = "hang"
        interrupted = asyncio.create_task(host.switch("second", "1"))
        await until(lambda: bool(receiver.requests), "request")
        interrupted.cancel()
        receiver.answer = "200 OK"
        assert [(each.id, each.outcome) for each in await host.process().log()] == [("1", "unknown")]
        if replaced:
            await host.switch("main", "2")
        await host.switch("second", "1")
        log = [(each.id, each.outcome) for each in await host.process().log()]
        assert (log, len(receiver.requests)) == ([("1", "unknown"), ("2", "done")] if replaced else [("1", "done")], 2)


async def test_the_order_of_the_log_does_not_depend_on_clocks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with webhook(tmp_path) as (host, _):
        await host.switch("second")
        behind = CLOCK.now() - timedelta(hours=1)
        monkeypatch.setattr(CLOCK, "now", lambda: behind)
        await host.switch("main")
        assert [each.to for each in await host.process().log()] == ["second", "main"]


@pytest.mark.parametrize("trouble", ["down", "hanging"])
async def test_calls_move_without_the_stores_and_the_record_is_stored_later(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, trouble: str
) -> None:
    monkeypatch.setattr(call_switch, "_LOG_BEFORE_S", 0.2)
    monkeypatch.setattr(call_switch, "_LOG_AFTER_S", 0.2)
    async with webhook(tmp_path) as (host, receiver):
        host.stores_are(**{trouble: True})
        record = await host.switch("second", "1")
        assert (record.ok, record.logged, str(tmp_path) in record.not_logged) == (True, False, True)
        assert (await host.switch("second", "1"), len(receiver.requests)) == (record, 1)
        host.stores_are(down=True)
        with pytest.raises(Unavailable):
            await host.process().log()
        assert await host.process().not_logged() == [record]
        host.stores_are(down=False)
        assert [(each, each.logged) for each in await host.process().log()] == [(record, True)]
        assert not (tmp_path / "crm-calls-not-logged").exists()


async def test_the_state_folder_keeps_the_record_if_the_settings_folder_cannot(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    (tmp_path / "crm-calls-not-logged").write_text("a file in the folder's place")
    async with webhook(tmp_path) as (host, _):
        host.stores_are(down=True)
        assert str(tmp_path / "state") in (await host.switch("second")).not_logged
        host.stores_are(down=False)
        assert [each.logged for each in await host.process().log()] == [True]


async def test_the_demo_has_a_telephone_system_without_kamailio(tmp_path: Path) -> None:
    async with telephone_system(tmp_path, kamailio=False, free_port=free_port) as system:
        host = Host(tmp_path, system.settings)
        assert (host.process().automatic, await system.place_call()) == (True, "main")
        system.take_main_down()
        assert await system.place_call() is None
        assert ((await host.switch("second")).ok, await system.place_call()) == (True, "second")
        (tmp_path / "secret").write_text("another key")
        assert "403" in (await host.switch("main")).text


def test_an_error_in_a_section_that_calls_do_not_use_is_only_a_warning(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(BadInput):
        settings_with(tmp_path, '[calls]\ngroup = 7\n[drill]\nslip = 1\n[plan]\nlisten = ""\n')
    given = KeyOptions(config=tmp_path / "threefold.toml")
    assert settings_for_disaster(given.config, given.output, "plan").calls.group == 7
    assert "drill.slip" in capsys.readouterr().err
    with pytest.raises(BadInput):
        settings_for_disaster(given.config, given.output)


KAMAILIO = 'kamailio = "http://pbx.example/RPC"\n'


@pytest.mark.parametrize(
    ("section", "message"),
    [
        ("automatic = true", "kamailio or webhook is required"),
        (KAMAILIO, "requires main and second"),
        (KAMAILIO + 'main = "10.0.0.1"', "not a SIP address"),
        (KAMAILIO + 'main = ["sip:a", "sip:b"]\nsecond = "sip:B"', "sip:b is in both"),
        (KAMAILIO + 'webhook = "https://pbx.example"', "not both"),
        (KAMAILIO + 'token = "hunter2"', "not a reference"),
        ('kamailio = "http://ada:hunter2@pbx.example"', "contains a password"),
        ('webhook = "https://pbx.example"', "requires secret"),
    ],
)
def test_invalid_settings_are_explained(tmp_path: Path, section: str, message: str) -> None:
    with pytest.raises(BadInput, match=message) as raised:
        settings_with(tmp_path, f"[calls]\n{section}\n")
    assert "hunter2" not in raised.value.message
