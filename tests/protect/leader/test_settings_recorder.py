"""The leader stores the settings once for each reload, and retries until it has."""

from __future__ import annotations

import asyncio
from datetime import UTC, datetime
from unittest.mock import AsyncMock

import pytest

from tests.support.processes import until
from tests.support.sites.recovery import CLOCK, KEYRING, three_stores
from threefold.kernel.errors import Unavailable
from threefold.kernel.lsn import Lsn
from threefold.protect.leader import settings_recorder
from threefold.protect.snapshot.server_configuration import ObservedConfiguration
from threefold.storage.quorum.documents import StoredDocuments
from threefold.storage.vault.server_record import DOCUMENT_KIND, ServerRecord, from_document


def observed(loaded: int, lsn: int, timeline: int = 1) -> ObservedConfiguration:
    record = ServerRecord(role=str(loaded), loaded=datetime.fromtimestamp(loaded, UTC).isoformat())
    return ObservedConfiguration(record, 7, timeline, Lsn(lsn))


async def test_each_reload_is_stored_once_and_in_order(monkeypatch: pytest.MonkeyPatch) -> None:
    # The last server has crashed and lost WAL, and its clock was set back.
    answers = [None, observed(20, 900, timeline=2), observed(20, 900), observed(10, 800)]
    events: list[str] = []

    async def observe(_: str) -> ObservedConfiguration:
        if (answer := answers.pop(0)) is None:
            raise Unavailable("the primary does not answer")
        return answer

    async def stored(count: int) -> bool:
        recorder.saw(count)
        return events.count("settings stored") == count

    monkeypatch.setattr(settings_recorder, "observe_configuration", observe)
    monkeypatch.setattr(settings_recorder, "with_needs", AsyncMock(side_effect=lambda record, _: record))
    monkeypatch.setattr(settings_recorder, "_RETRY_S", 0)
    documents = StoredDocuments(three_stores(), KEYRING, CLOCK, DOCUMENT_KIND)
    recorder = settings_recorder.SettingsRecorder("", documents, CLOCK, lambda event, **_: events.append(event), 7, 1)
    task = asyncio.create_task(recorder.run())
    try:
        await until(lambda: stored(1), "the first document")
        recorder.saw(1)
        await asyncio.sleep(0)
        assert len(answers) == 1  # nothing is read while nothing changes
        await until(lambda: stored(2), "the second document")
    finally:
        task.cancel()
    assert [from_document(name, await documents.read(name)).role for name in await documents.names()] == ["20", "10"]
