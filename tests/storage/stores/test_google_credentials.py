"""The error for Google credentials that the client library refuses names the cause, and no secret."""

from __future__ import annotations

import json
import os
from pathlib import Path

import pytest

from threefold.kernel.errors import BadInput
from threefold.storage.stores.open_store import StoreConfig, open_store

FEDERATED = json.dumps({"type": "external_account", "audience": "a secret", "token_url": "http://127.0.0.1:1"})
LOGIN = json.dumps({"type": "authorized_user", "client_id": "a", "client_secret": "a secret", "refresh_token": "c"})
VARIABLE = "GOOGLE_APPLICATION_CREDENTIALS"


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    for name in [each for each in os.environ if each.startswith("GOOGLE_")]:
        monkeypatch.delenv(name)


def refusal(secret: str | None = None) -> str:
    with pytest.raises(BadInput) as raised:
        open_store(StoreConfig("S2", "gs://bucket/crm", "http://127.0.0.1:1", secret_access_key=secret))
    assert "a secret" not in raised.value.message + raised.value.hint
    return raised.value.message.removeprefix("invalid credentials for store S2: ")


def test_the_file_in_the_variable(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(VARIABLE, str(file := tmp_path / "credentials.json"))
    assert refusal() == f"cannot read the file in {VARIABLE}: No such file or directory"
    file.write_text(FEDERATED)
    assert refusal() == (
        f"the file in {VARIABLE} has the type external_account, "
        "but the client library reads only service_account and authorized_user"
    )
    file.write_text(LOGIN)
    open_store(StoreConfig("S2", "gs://bucket/crm", "http://127.0.0.1:1"))


def test_the_file_of_gcloud(tmp_path: Path) -> None:
    (tmp_path / ".config/gcloud").mkdir(parents=True)
    (file := tmp_path / ".config/gcloud/application_default_credentials.json").write_text(FEDERATED)
    assert refusal().startswith(f"{file} has the type external_account")


def test_the_secret_of_the_settings() -> None:
    assert refusal(FEDERATED).startswith("secret_access_key has the type external_account")
    assert refusal("a secret") == "secret_access_key is not the JSON of a key"
