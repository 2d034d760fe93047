"""`threefold init` tests its stores, and finds what a cloud's short URL leaves out. All servers are on loopback."""

from __future__ import annotations

import asyncio
import json
import os
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.ports import free_port
from tests.support.storage import store_servers
from tests.support.storage.clouds import AWS, AZURE, GOOGLE, REGION, TOKEN, Clouds, clouds
from tests.support.storage.store_servers import ACCOUNT
from threefold.cli.init import database_dialog
from threefold.cli.init.options import InitOptions
from threefold.cli.init.run import init
from threefold.host.init.dialogue import Dialogue
from threefold.host.init.for_database import store_trial
from threefold.host.init.for_database.database_login import DatabaseLogin
from threefold.host.init.for_database.store_choice import store_at_url, stores_of
from threefold.protect.reports.store_memory import recall
from threefold.settings.sections.sections import load
from threefold.storage.stores.open_store import open_store

pytestmark = pytest.mark.usefixtures("quick_passphrases")
Init = Callable[..., dict[str, Any]]
URLS = [f"{scheme}://acme-dr/crm" for scheme in ("s3", "gs", "az")]


class Typist(Dialogue):
    """Gives the answers in their order, and then presses Enter."""

    interactive = True

    def __init__(self, *answers: str) -> None:
        self._answers = iter(answers)

    def ask(self, question: str, *, secret: bool = False) -> str:
        return next(self._answers, "")


@pytest.fixture(autouse=True)
def providers(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Clouds]:
    for name in [each for each in os.environ if each.startswith(("AWS_", "AZURE_", "GOOGLE_", "S1_", "S2_", "S3_"))]:
        monkeypatch.delenv(name)
    with clouds(tmp_path) as server:
        for name, value in (server.variables | {"HOME": str(tmp_path)}).items():
            monkeypatch.setenv(name, value)
        yield server


@pytest.fixture
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Init:
    """As for a role that cannot log in yet."""
    monkeypatch.setattr(
        database_dialog, "login_of", lambda *_: DatabaseLogin("user=threefold dbname=crm", "secret", None)
    )

    def run(*stores: str) -> dict[str, Any]:
        init(InitOptions(folder=tmp_path / "dr", database="crm", store=list(stores), port=free_port(3), as_json=True))
        return json.loads(capsys.readouterr().out.splitlines()[-1])

    return run


def _keys(monkeypatch: pytest.MonkeyPatch, name: str, key: str, secret: str) -> None:
    monkeypatch.setenv(f"{name}_KEY", key)
    monkeypatch.setenv(f"{name}_SECRET", secret)


def test_each_store_is_tested_and_a_failure_is_no_error(run: Init, tmp_path: Path, monkeypatch) -> None:
    with store_servers.own() as server:
        _keys(monkeypatch, "S1", "key", server.config.secret_access_key)
        _keys(monkeypatch, "S2", "key", "mistyped")
        urls = [
            f"s3://crm-dr/{prefix}?endpoint={server.config.endpoint}&at_site=false" for prefix in ("threefold", "b")
        ]
        result = run(*urls, str(tmp_path / "disk"))
        assert asyncio.run(open_store(server.config).list("probe")).objects == ()
    one, two, three = result["store_tests"]
    assert [(each["passed"], each["at_site"]) for each in (one, two, three)] == [
        (True, False),
        (False, False),
        (True, True),
    ]
    assert "does not match" in two["hint"]
    assert "S2 has not passed its test" in " ".join(result["warnings"])
    assert result["commit_delay_ms"] == max(one["write_ms"], three["write_ms"])
    assert (result["stores_passed"], result["commits_basis"]) == (False, "assumed")
    assert not list((tmp_path / "disk").glob("test-*"))
    assert recall(load(tmp_path / "dr/threefold.toml")).download_rate > 0


def test_stores_at_the_site_say_nothing_about_the_line(run: Init, tmp_path: Path) -> None:
    assert run(*(str(tmp_path / name) for name in "abc"))["stores_passed"]
    assert recall(load(tmp_path / "dr/threefold.toml")).download_rate == 0


@pytest.fixture(scope="module")
def rclone() -> Iterator[store_servers.Server]:
    """Its scope lets it be downloaded before the proxy is set."""
    with store_servers.rclone() as server:
        yield server


@pytest.mark.slow
def test_a_store_that_overwrites_does_not_pass(rclone: store_servers.Server, run: Init, monkeypatch) -> None:
    _keys(monkeypatch, "S1", "key", "secret")
    result = run(f"s3://crm-dr?endpoint={rclone.config.endpoint}", *URLS[1:])
    assert "a second create of the same key succeeded" in result["store_tests"][0]["problem"]


def test_an_interrupted_test_leaves_no_folder(run: Init, tmp_path: Path, monkeypatch) -> None:
    def interrupt(*_: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(store_trial, "_test_stores", interrupt)
    with pytest.raises(KeyboardInterrupt):
        run(*URLS)
    assert not list(tmp_path.glob("*dr*"))


def test_the_machines_identity_is_used_at_google_and_azure(run: Init, providers: Clouds, monkeypatch) -> None:
    _keys(monkeypatch, "S1", "key", "secret")
    monkeypatch.setenv("AZURE_STORAGE_ACCOUNT_NAME", ACCOUNT)
    result = run(*URLS)
    assert f"/{REGION}/s3/aws4_request" in providers.logins[AWS]
    assert providers.logins[GOOGLE] == providers.logins[AZURE] == f"Bearer {TOKEN}"
    assert result["store_tests"][1]["passed"]
    settings = load(Path(result["config"]))
    assert (settings.secret(settings.store[2].access_key_id), settings.store[2].secret_access_key) == (ACCOUNT, None)


def test_what_is_missing_is_named_without_a_request(run: Init, providers: Clouds) -> None:
    keyless = f"gs://acme-dr?endpoint=http://127.0.0.1:{providers.server_port}"
    result = run("gs://other?secret_access_key=env:S1_LATER", keyless, URLS[2])
    for tested, text in zip(result["store_tests"], ("S1_LATER", "no access key", "no storage account"), strict=True):
        assert text in tested["problem"]
    assert (providers.logins, result["commit_delay_ms"]) == ({}, None)


@pytest.mark.parametrize(
    ("variable", "answers", "region"),
    [
        ("UNRELATED", True, REGION),
        ("AWS_REGION", True, REGION),
        ("AWS_REGION", False, "eu-west-1"),
        ("AWS_DEFAULT_REGION", False, "eu-west-1"),
        ("UNRELATED", False, "us-east-1"),
    ],
)
def test_enter_gives_a_region(providers: Clouds, monkeypatch, variable: str, answers: bool, region: str) -> None:
    monkeypatch.setenv(variable, "eu-west-1")
    providers.lost = set() if answers else {f"s3.{region}.amazonaws.com"}
    assert store_at_url("S1", URLS[0], Typist()).store.region == region


def test_a_terminal_is_asked_until_azure_has_an_account() -> None:
    assert store_at_url("S3", URLS[2], Typist("", "acme")).secrets == {"S3.key": "acme"}


def test_enter_puts_only_a_private_address_at_the_site(tmp_path: Path) -> None:
    urls = ["s3://a?endpoint=https://192.168.1.5", "s3://a?endpoint=https://nas.lan&at_site=no", URLS[1]]
    assert [each.store.at_site for each in stores_of(urls, tmp_path, Typist())] == [True, False, False]
    assert [each.store.at_site for each in stores_of(urls, tmp_path, Dialogue())] == [None, False, None]
