"""When the guard's recorder gets an order."""

from __future__ import annotations

import asyncio
import json
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest

from tests.support.waiting import HANG_S, Polls, until
from threefold.cli.guard import resident
from threefold.cli.guard.resident import RecorderProcess
from threefold.kernel.clock import SystemClock
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.protect.guard.watch import Order

COPY = "import sys\nfor line in sys.stdin:\n    with open(sys.argv[1], 'a') as file: file.write(line)"


async def test_an_order_reaches_the_child_although_the_guard_takes_no_further_step(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (received := tmp_path / "received").touch()
    monkeypatch.setattr(resident, "CHILD", (sys.executable, "-c", COPY, str(received)))
    monkeypatch.setattr(resident, "_SILENT_S", HANG_S)
    recorder = RecorderProcess(Mock(encode=lambda: b"{}\n"), SystemClock())

    def confirms() -> list[bool]:
        return [json.loads(line)["confirms"] for line in received.read_text().splitlines()[1:]]

    running = asyncio.create_task(recorder.run())
    try:
        recorder.set_order(Order())
        await until(confirms, "first order")
        for _ in range(2):
            recorder.set_order(Order(confirms=True))
        for _ in Polls("second order"):  # this blocks the event loop
            if confirms() == [False, True]:
                break
        recorder.set_order(None)
        await until(lambda: confirms() == [False, True, False], "withdrawal")
    finally:
        await cancel_and_wait(running)


@pytest.mark.parametrize(("dsn", "has_tried"), [("host=a", True), ("host=b", False)])
async def test_changed_settings_renew_the_wait_for_news_only_for_another_primary(dsn, has_tried, tmp_path, monkeypatch):
    (received := tmp_path / "received").touch()
    tells_once = """print('{"standing": null, "ended": []}', flush=True)\n"""
    monkeypatch.setattr(resident, "CHILD", (sys.executable, "-c", tells_once + COPY, str(received)))
    monkeypatch.setattr(resident, "_SILENT_S", HANG_S)
    recorder = RecorderProcess(Mock(encode=lambda: b"first\n", dsn="host=a"), SystemClock())

    def has_second_child() -> bool:
        recorder.set_order(Order())
        return "second" in received.read_text()

    running = asyncio.create_task(recorder.run())
    try:
        recorder.set_order(Order())
        await until(lambda: recorder.has_tried, "the first attempt")
        monkeypatch.setattr(resident, "CHILD", (sys.executable, "-c", COPY, str(received)))
        recorder.plan = Mock(encode=lambda: b"second\n", dsn=dsn)
        await until(has_second_child, "the second child")
        assert recorder.has_tried == has_tried
        recorder.set_order(None)
        assert not recorder.has_tried
    finally:
        await cancel_and_wait(running)
