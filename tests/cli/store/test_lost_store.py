"""What a user is told about a lost store, and how its successor gets its key."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from tests.support.ports import free_port
from tests.support.sites.lost_site import machine
from tests.support.sites.settings_text import load_good
from threefold.cli.shared.output import Output
from threefold.cli.store.new_key import complete_new_store
from threefold.cli.store.run import _trouble
from threefold.cli.up import run
from threefold.cli.up.options import UpOptions
from threefold.health.monitor.faults import of_stores
from threefold.health.rules.protection import StoreSeen
from threefold.host.init.settings_change import store_secret
from threefold.kernel.errors import BadInput, Refused
from threefold.settings.no_credentials import credential_remedies, credential_warnings
from threefold.settings.opened_stores import store_configs
from threefold.settings.sections.sections import load
from threefold.settings.sections.toml_tables import to_text, with_store
from threefold.storage.stores.open_store import open_store
from threefold.upkeep.scrub.inventory import StoreStatus, _measure_latency


def add_successor(config: Path, port: int, reference: str) -> None:
    table = {"name": "S4", "url": "s3://crm-dr/t", "endpoint": f"http://127.0.0.1:{port}", "replaces": "S1"}
    table |= {"access_key_id": f"{reference}_ID", "secret_access_key": f"{reference}_SECRET"}
    config.write_text(f"{config.read_text()}\n{to_text({'store': [table]})}")


@pytest.fixture
def config(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Settings in which S1 has no key."""
    monkeypatch.delenv("S4_KEY", raising=False)
    monkeypatch.delenv("S4_SECRET", raising=False)
    load_good(tmp_path)
    file = tmp_path / "threefold.toml"
    store_secret(file, "secrets/empty", "")
    lost = {"name": "S1", "url": "gs://lost", "secret_access_key": "file:secrets/empty"}
    file.write_text(with_store(file.read_text(), "S1", lost))
    return file


@pytest.mark.parametrize("reference", ["env:NEW", "file:secrets/new"])
async def test_the_new_key_is_stored_only_if_the_store_accepts_it(config: Path, reference: str) -> None:
    async def enter(*answers: str) -> bool:
        dialogue = Mock(ask=Mock(side_effect=answers))
        return await asyncio.to_thread(complete_new_store, config, load(config), dialogue, Output())

    master, service_user = load(config).keys.master.removeprefix("file:"), os.geteuid() or 1234
    store_secret(config, master, "key")
    os.chown(config.parent / master, service_user, -1)
    async with machine(config.parent, stores=1) as here:
        add_successor(config, here.stores[0].port, reference)
        with pytest.raises(BadInput, match="access key id of S4 is missing"):
            await enter("")
        with pytest.raises(Refused, match="not stored"):
            await enter("S1", "mistyped")
        with pytest.raises(BadInput) as missing:
            store_configs(load(config))
        assert "threefold store replace S1 --dry-run" in missing.value.hint
        assert await enter("S1", " the secret of S1 ")
    assert not await enter()
    settings = load(config)
    assert store_configs(settings)[-1].secret_access_key == "the secret of S1"
    assert (config.parent / settings.store[-1].secret.removeprefix("file:")).stat().st_uid == service_user


def test_a_store_without_a_key_leads_to_its_replacement(config: Path) -> None:
    seen = StoreSeen("S1", "silent", False, None, "S1 has no credentials")
    (alert,) = of_stores(SimpleNamespace(store_problems={"S1": seen.reason}, set_back=(), stores=(seen,)), ())
    (remedy,) = credential_remedies(load(config))
    assert all("threefold store replace S1 URL" in each for each in (alert.remedy, remedy))
    add_successor(config, free_port(), "env:NEW")
    assert credential_remedies(load(config)) == credential_warnings(load(config)) == []


def test_up_does_not_ask_again_for_the_key_of_a_store_that_was_called_lost(config: Path, monkeypatch, capsys) -> None:
    monkeypatch.setattr(run, "may_ask", lambda _: True)
    monkeypatch.setattr("builtins.input", lambda: "no")
    monkeypatch.setattr(run, "Home", Mock())
    for name in ("S1_KEY", "S1_SECRET"):
        monkeypatch.delenv(name, raising=False)
    home = Mock(config=config, folder=config.parent, settings=load(config))
    run.with_missing_secrets(home, UpOptions(folder=config.parent, admin="postgres"))
    said = "".join(capsys.readouterr())
    assert "going on without S1" in said
    assert "warning" not in said


async def test_an_unreachable_store_is_shown_with_its_address_and_error(config: Path, monkeypatch) -> None:
    add_successor(config, port := free_port(), "env:NEW")
    monkeypatch.setenv("NEW_ID", "id")
    monkeypatch.setenv("NEW_SECRET", "secret")
    settings, status = load(config), StoreStatus("S4", trouble="S4 cannot be reached")
    store = open_store(store_configs(settings)[-1])
    await _measure_latency(store, status)
    await store.close()
    said = "\n".join(_trouble(status, settings.store[-1].address))
    assert "Connection refused" in said
    assert f"127.0.0.1:{port}" in said
