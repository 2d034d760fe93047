"""A call switch that is built from settings, with stores in memory, for the tests of both connectors."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import cast

import pytest

from tests.support.ports import free_port
from tests.support.storage.documents import FailingStore
from tests.support.storage.stored_data import CLOCK, KEYRING, NAMES
from threefold.features.calls.call_switch import CallSwitch
from threefold.features.calls.calls_wiring import call_switch_of
from threefold.features.calls.switch_record import CallRecord, Centre
from threefold.protect.components import Components
from threefold.settings.sections.sections import Settings, load
from threefold_crm.demo.telephone import KamailioSystem, find_kamailio, telephone_system

needs_kamailio = pytest.mark.skipif(find_kamailio() is None, reason="needs Debian's package kamailio")

_SETTINGS = '[system]\nname = "crm"\ndsn = "host=127.0.0.1"\n[keys]\nmaster = "file:master.key"\n' + "".join(
    f'[[store]]\nname = "{name}"\nurl = "s3://{name.lower()}/crm"\n' for name in NAMES
)


def settings_with(folder: Path, calls: str) -> Settings:
    (folder / "threefold.toml").write_text(_SETTINGS + calls)
    return load(folder / "threefold.toml")


class Host:
    """Each `process` has a new call switch, on the same stores and in the same folder."""

    def __init__(self, folder: Path, calls: str) -> None:
        self.folder, self.calls = folder, calls
        self.stores = {name: FailingStore(name) for name in NAMES}

    def process(self) -> CallSwitch:
        settings = settings_with(self.folder, self.calls)
        parts = SimpleNamespace(settings=settings, stores=self.stores, keyring=KEYRING, clock=CLOCK)
        calls = call_switch_of(cast("Components", parts))
        assert calls is not None
        return calls

    async def switch(self, to: Centre, request_id: str = "") -> CallRecord:
        return await self.process().switch(to, by="Ada", reason="a flood", request_id=request_id or CLOCK.new_id())

    def stores_are(self, *, down: bool = False, hanging: bool = False) -> None:
        for store in self.stores.values():
            store.down, store.hanging = down, hanging


@asynccontextmanager
async def kamailio(folder: Path) -> AsyncIterator[KamailioSystem]:
    async with telephone_system(folder / "telephone", free_port=free_port) as system:
        assert isinstance(system, KamailioSystem)
        yield system
