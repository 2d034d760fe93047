"""A running process and a running storage server change to a new access key, and survive a wrong one."""

import asyncio
from datetime import timedelta
from functools import partial

import pytest

from tests.support.service.command import write_secret
from tests.support.sites.settings_text import load_good
from tests.support.storage.memory import MemoryStore
from tests.support.storage.server_process import BUCKET
from tests.support.storage.wrong_replies import send_wrong_formats
from tests.support.virtual_time import virtual_time
from tests.support.waiting import until
from threefold.kernel.clock import SystemClock
from threefold.kernel.disk.variables_file import LOADED_FILE
from threefold.kernel.errors import Unavailable
from threefold.kernel.process.tasks import cancel_and_wait
from threefold.kernel.report import discard_event
from threefold.kernel.store_kinds import S3
from threefold.protect.files.wiring.agent_wiring import open_bucket
from threefold.protect.files.wiring.files_secrets import KnownStoreKeys
from threefold.settings.no_credentials import missing_identity
from threefold.settings.opened_stores import open_stores
from threefold.settings.sections.files_section import FileSet
from threefold.storage.stores import new_keys
from threefold.storage.stores.address import StoreConfig
from threefold.storage.stores.environment import EXPECTED_IDENTITY
from threefold.storage.stores.health import HealthBook
from threefold.storage.stores.observed import ObservedStore
from threefold.storage.stores.store import CreateResult, StreamListener, Unknown

__all__ = ["virtual_time"]  # a fixture
CLOCK = SystemClock()
OLD, NEW = "the-old-secret-0123456789", "the-new-secret-0123456789"
FILES = {"access_key_id": "file:id", "secret_access_key": "file:secret"}


def _settings(folder, server, references):
    lines = "".join(f'{key} = "{value}"\n' for key, value in {"endpoint": server.endpoint, **references}.items())
    stores = "".join(f'[[store]]\nname = "S{n}"\nurl = "s3://{BUCKET}/{n}"\n{lines}' for n in (1, 2, 3))
    return load_good(folder, stores=stores)


async def test_every_transport_changes_to_the_new_key(launch, tmp_path, monkeypatch):
    monkeypatch.setattr(new_keys, "POLL_S", 0.02)
    accepted = write_secret(tmp_path / "accepted", f"a {OLD}\n")
    server = launch(credentials_file=str(accepted))
    write_secret(tmp_path / "id", "a")
    write_secret(tmp_path / "secret", OLD)
    settings = _settings(tmp_path, server, FILES)
    bucket = open_bucket(settings, FileSet(name="f", path=f"s3://{BUCKET}/app", endpoint=server.endpoint, **FILES))
    withheld = KnownStoreKeys(settings, CLOCK)
    async with open_stores(settings) as (stores, _, _):
        store, connections = stores["S1"], []
        stream = store.create_stream(StreamListener("log", lambda *_: None, connections.append))

        def has_connected(count):
            stream.add(0, "log/unsent", b"", b"", CLOCK.monotonic())
            return connections.count(True) == count

        for wrong, reason in (("", "no credentials"), (NEW, "SignatureDoesNotMatch")):
            write_secret(tmp_path / "secret", wrong)
            await until(lambda reason=reason: reason in store.key_trouble, "the refusal")
            assert await store.create(f"packs/{len(wrong)}", b"x") is CreateResult.CREATED
        assert list(bucket.walk(b""))
        await until(partial(has_connected, 1), "the stream")

        write_secret(accepted, f"a {NEW}\n")
        await until(lambda: not store.key_trouble, "the new key")
        assert await store.create("log/small", b"x") is CreateResult.CREATED
        assert await store.create("packs/large", bytes(2 << 20)) is CreateResult.CREATED
        assert await store.lock("packs/large", CLOCK.now() + timedelta(hours=1)) is None
        assert (await store.list("probe")).objects == ()
        await until(partial(has_connected, 2), "a stream with the new key")
        stream.close()
    assert list(bucket.walk(b""))
    assert set(withheld) == {OLD.encode(), NEW.encode()}


async def test_a_service_follows_its_file_of_variables(launch, tmp_path, monkeypatch):
    monkeypatch.setattr(new_keys, "POLL_S", 0.02)
    server = launch(credentials_file=str(write_secret(tmp_path / "accepted", f"new {NEW}\n")))
    monkeypatch.setenv("AWS_METADATA_ENDPOINT", server.endpoint)
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "old")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", OLD)
    monkeypatch.setenv(LOADED_FILE, str(tmp_path / "threefold.env"))
    async with open_stores(_settings(tmp_path, server, {})) as (stores, _, _):

        async def writes():
            return await stores["S1"].write("beacons/a", b"x") is None

        assert not await writes()
        write_secret(tmp_path / "threefold.env", f"AWS_ACCESS_KEY_ID=new\nAWS_SECRET_ACCESS_KEY='{NEW}'\n")
        await until(writes, "the new key")


@pytest.mark.usefixtures("virtual_time")
@pytest.mark.parametrize("fault", ["create", "list", "delete", "another bucket"])
async def test_a_key_with_fewer_rights_or_of_another_bucket_is_not_used(fault, monkeypatch):
    old, new = MemoryStore("S1"), MemoryStore("S1")
    store = ObservedStore(old, CLOCK, HealthBook(["S1"]))
    await store.create("format", b"log")

    async def refuse(*_):
        return Unknown(f"may not {fault}")

    if fault != "another bucket":
        await new.create("format", b"log")
        monkeypatch.setattr(new, fault, refuse)
    used, present = (StoreConfig("S1", "s3://bucket", secret_access_key=each) for each in (OLD, NEW))
    task = asyncio.create_task(
        new_keys.KeyFollower(store, used, lambda: present, lambda _: new, CLOCK, discard_event).run()
    )
    await until(lambda: fault in store.key_trouble, "the refusal")
    await cancel_and_wait(task)
    await store.create("log/1", b"x")
    assert "log/1" in old.objects


async def test_a_damaged_reply_is_not_taken_for_another_bucket():
    old, new = MemoryStore("S1"), MemoryStore("S1")
    for each in (old, new):
        await each.create("format", b"log")
    store = ObservedStore(old, CLOCK, HealthBook(["S1"]))
    for damaged in (old, new):
        send_wrong_formats(damaged, [b"lug"])
        with pytest.raises(Unavailable, match="differ"):
            await new_keys.try_client(store, new, CLOCK)


def test_only_a_service_that_has_lost_its_key_may_not_ask_for_the_machines_identity(monkeypatch):
    for name in S3.identity_variables:
        monkeypatch.delenv(name, raising=False)
    at_aws = StoreConfig("S1", "s3://bucket", region="eu-central-1")
    assert not missing_identity(at_aws)
    assert not missing_identity(StoreConfig("S1", "s3://bucket", "https://store.example"))
    monkeypatch.setenv(EXPECTED_IDENTITY, "AWS_SECRET_ACCESS_KEY")
    assert "AWS_SECRET_ACCESS_KEY into threefold.env" in missing_identity(at_aws)
