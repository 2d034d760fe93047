"""A bucket as the source of a set, on Threefold's storage server, and on those of other vendors."""

from __future__ import annotations

import os
import uuid
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import obstore
import pytest

from tests.support.fault_proxy import FINE, Act, Fault, FaultProxy
from tests.support.sites.settings_text import GOOD, store_sections, write_settings
from tests.support.storage import store_servers
from tests.support.storage.seaweedfs import seaweedfs
from tests.support.storage.store_servers import Server
from threefold.kernel.errors import BadInput, Unavailable
from threefold.protect.files.sources import bucket_source as module
from threefold.protect.files.sources.bucket_source import BucketSource
from threefold.protect.files.sources.file_source import Stat
from threefold.protect.files.wiring.agent_wiring import open_bucket
from threefold.settings.sections.sections import load
from threefold.storage.files.file_version import sort_key
from threefold.storage.stores.address import location_of
from threefold.storage.stores.clients import provider_client
from threefold.storage.stores.open_store import open_store
from threefold.storage.stores.store import CreateResult

_FOLDER = "folder"


class Objects:
    """A prefix of its own, and a proxy in front of it for the source."""

    def __init__(self, server: Server, proxy: FaultProxy) -> None:
        self.proxy = proxy
        self._config = replace(server.config, url=f"{server.config.url}/{uuid.uuid4().hex}")
        self._through = replace(server.through(proxy.port), url=self._config.url)
        self._prefix = location_of(self._config).prefix
        self._client = provider_client(self._config, location_of(self._config))

    def put(self, objects: dict[str, bytes]) -> None:
        for key, body in objects.items():
            obstore.put(self._client, f"{self._prefix}/{key}", body)

    async def put_odd(self, key: str, body: bytes = b"") -> None:
        """With a key that obstore refuses or changes."""
        store = open_store(self._config)
        assert await store.create(key, body) is CreateResult.CREATED
        await store.close()

    def delete(self, key: str) -> None:
        obstore.delete(self._client, f"{self._prefix}/{key}")

    def source(self, *exclude: str) -> BucketSource:
        return BucketSource(self._through, exclude)


@pytest.fixture(scope="module")
def server(request: pytest.FixtureRequest) -> Iterator[Server]:
    with getattr(request, "param", store_servers.own)() as started:
        yield started


@pytest.fixture
def objects(server: Server) -> Iterator[Objects]:
    with FaultProxy(server.port) as proxy:
        yield Objects(server, proxy)


def content(source: BucketSource, path: bytes) -> bytes | str | None:
    try:
        with source.open(path) as opened:
            return opened and (_FOLDER if opened.stat.is_folder else b"".join(opened.content))
    except OSError as error:
        return error.strerror


def scan(source: BucketSource) -> dict[str, bytes | str | None]:
    """The content or the error of each path below the root."""
    found = list(source.walk(b""))
    assert [path for path, _ in found] == sorted((path for path, _ in found), key=sort_key)
    return {
        path.decode(): stat.strerror if isinstance(stat, OSError) else content(source, path) for path, stat in found[1:]
    }


@pytest.mark.parametrize(
    "server",
    [
        store_servers.own,
        *(pytest.param(each, marks=pytest.mark.slow) for each in (store_servers.azurite, seaweedfs)),
    ],
    indirect=True,
)
def test_objects_are_a_tree_of_files(objects: Objects, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "_PART_BYTES", 1000)
    files = {"a.txt": b"1", "a/b/c": os.urandom(2500), "a/b-c": b"", "a b+%25#?[~]<&>": b"2", "ü/见": os.urandom(1000)}
    objects.put(files | {"a/left.tmp": b"3", "cache/x": b"4"})
    source = objects.source("*.tmp", "cache")
    assert scan(source) == files | dict.fromkeys(["a", "a/b", "ü"], _FOLDER)
    assert content(source, b"cache/x") is None
    for path, stat in source.walk(b""):
        with source.open(path) as opened:
            assert opened is not None
            assert opened.stat == stat, "each scan would read the file again"


def test_an_overwrite_of_equal_size_changes_the_stat(objects: Objects) -> None:
    source, stats = objects.source(), []
    for body in (b"old", b"new"):
        objects.put({"a": body})
        stat = dict(source.walk(b""))[b"a"]
        assert isinstance(stat, Stat)
        stats.append(stat._replace(mtime_ns=0, ctime_ns=0))
    assert stats[0] != stats[1]


def test_a_listing_that_fails_on_its_second_page_returns_nothing(objects: Objects) -> None:
    objects.put({f"{number:04}": b"" for number in range(1001)})
    source = objects.source()
    objects.proxy.selector = lambda head: Act(Fault.ANSWER, code="SlowDown") if "continuation" in head else FINE
    with pytest.raises(Unavailable, match=r"cannot list s3://.*: the bucket answered 503 SlowDown"):
        next(source.walk(b""))
    objects.proxy.selector = None
    assert len(list(source.walk(b""))) == 1002


def test_only_a_missing_key_is_absent(objects: Objects) -> None:
    objects.put({"a": b"1"})
    source = objects.source()
    assert content(source, b"a") == b"1", "it exists, although no listing has shown it"
    for status, code in ((404, "NoSuchBucket"), (403, "AccessDenied")):
        objects.proxy.do(Fault.ANSWER, status=status, code=code)
        assert content(source, b"a") == f"the bucket answered {status} {code}"
        with pytest.raises(Unavailable):
            scan(source)
    objects.proxy.heal()
    objects.delete("a")
    assert content(source, b"a") is None


def test_parts_of_two_versions_are_never_joined(objects: Objects, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "_PART_BYTES", 2)
    objects.put({"a": b"old!"})
    source = objects.source()
    list(source.walk(b""))
    with source.open(b"a") as opened:
        assert opened is not None
        objects.put({"a": b"new?"})
        with pytest.raises(OSError, match="it changed while it was read"):
            list(opened.content)


def test_reading_ahead_requests_each_object_once_and_returns_no_outdated_content(objects: Objects) -> None:
    files = {f"{number:02}": b"old" for number in range(40)}
    objects.put(files)
    source = objects.source()
    assert scan(source) == files
    assert objects.proxy.requests == 1 + len(files)
    assert [content(source, path) for path in (b"00", b"01", b"02")] == [b"old"] * 3
    objects.put({"03": b"new"})
    list(source.walk(b""))
    assert content(source, b"03") == b"new"


async def test_markers_are_folders_and_hidden_objects_are_reported(objects: Objects) -> None:
    objects.put({"full/a": b"1", "both": b"2", "both/a": b"3"})
    for key, body in (("full/", b""), ("empty/", b""), ("slash/", b"4")):
        await objects.put_odd(key, body)
    source = objects.source()
    scan(source)
    assert scan(source) == {
        "both": _FOLDER,
        "both/": "an object has this folder's name",
        "both/a": b"3",
        "empty": _FOLDER,
        "full": _FOLDER,
        "full/a": b"1",
        "slash": "it is listed but not found; does its key begin or end with a slash?",
    }


@pytest.mark.parametrize(("name", "text"), [("/x", "/x"), ("../x", "../x"), ("tab\t", "tab\\t")])
async def test_an_invalid_key_affects_only_its_folder(objects: Objects, name: str, text: str) -> None:
    objects.put({"a/b/c": b"1", "a/d": b"2", "e/f": b"3"})
    await objects.put_odd(f"a/b/{name}")
    found = scan(objects.source())
    assert str(found.pop("a/b")).endswith("is no valid path")
    assert found == scan(objects.source("a/b")) == {"a": _FOLDER, "a/d": b"2", "e": _FOLDER, "e/f": b"3"}
    await objects.put_odd(name)
    with pytest.raises(BadInput, match="is no valid path") as refused:
        scan(objects.source())
    assert text.removesuffix("x") in refused.value.message


@pytest.mark.parametrize(
    ("keys", "error"),
    [
        ('path = "s3://bucket-S2"\nregion = "eu"', "the set uploads overlaps store S2"),
        ('path = "s3://uploads"', "neither endpoint nor region"),
        ('path = "s3://uploads"\nendpoint = "http://files.example"', "unencrypted HTTP"),
        ('path = "s3://uploads"\naccess_key_id = "env:KEY"', "required together"),
        ('path = "https://uploads"', "unknown scheme"),
        ('path = "/srv/uploads"\nregion = "eu"', "`region` needs a bucket"),
    ],
)
def test_invalid_settings(tmp_path: Path, keys: str, error: str) -> None:
    def open_it() -> None:
        text = GOOD.format(system="", stores=f'{store_sections()}[[files]]\nname = "uploads"\n{keys}\n')
        settings = load(write_settings(tmp_path, text))
        open_bucket(settings, settings.files[0])

    with pytest.raises(BadInput, match=error):
        open_it()
