"""The providers' environment variables do not change configured stores. They provide credentials if there are none."""

from __future__ import annotations

import json
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest

from tests.support.fault_proxy import Fault, FaultProxy
from threefold.storage.stores.open_store import StoreConfig, open_store
from threefold.storage.stores.store import ABSENT

# What object_store 0.14 reads when a client is built, in the spellings that it accepts.
CLIENT = """ALLOW_HTTP ALLOW_INVALID_CERTIFICATES CONNECT_TIMEOUT DEFAULT_CONTENT_TYPE HTTP1_ONLY HTTP2_ONLY
    HTTP2_KEEP_ALIVE_INTERVAL HTTP2_KEEP_ALIVE_TIMEOUT HTTP2_KEEP_ALIVE_WHILE_IDLE HTTP2_MAX_FRAME_SIZE
    POOL_IDLE_TIMEOUT POOL_MAX_IDLE_PER_HOST PROXY_URL PROXY_CA_CERTIFICATE PROXY_EXCLUDES RANDOMIZE_ADDRESSES
    READ_TIMEOUT TIMEOUT USER_AGENT"""
AWS = """ACCESS_KEY_ID SECRET_ACCESS_KEY DEFAULT_REGION REGION BUCKET BUCKET_NAME ENDPOINT ENDPOINT_URL ENDPOINT_URL_S3
    SESSION_TOKEN TOKEN VIRTUAL_HOSTED_STYLE_REQUEST S3_EXPRESS IMDSV1_FALLBACK METADATA_ENDPOINT UNSIGNED_PAYLOAD
    CHECKSUM_ALGORITHM CONTAINER_CREDENTIALS_RELATIVE_URI CONTAINER_CREDENTIALS_FULL_URI
    CONTAINER_AUTHORIZATION_TOKEN_FILE WEB_IDENTITY_TOKEN_FILE ROLE_ARN ROLE_SESSION_NAME ENDPOINT_URL_STS
    SKIP_SIGNATURE COPY_IF_NOT_EXISTS CONDITIONAL_PUT DISABLE_TAGGING DISABLE_BULK_DELETE REQUEST_PAYER
    SERVER_SIDE_ENCRYPTION SSE_KMS_KEY_ID SSE_BUCKET_KEY_ENABLED SSE_CUSTOMER_KEY_BASE64"""
AZURE = """STORAGE_ACCOUNT_KEY STORAGE_ACCESS_KEY STORAGE_MASTER_KEY STORAGE_ACCOUNT_NAME STORAGE_CLIENT_ID CLIENT_ID
    STORAGE_CLIENT_SECRET CLIENT_SECRET STORAGE_TENANT_ID STORAGE_AUTHORITY_ID TENANT_ID AUTHORITY_ID
    STORAGE_AUTHORITY_HOST AUTHORITY_HOST STORAGE_SAS_KEY STORAGE_SAS_TOKEN STORAGE_TOKEN STORAGE_USE_EMULATOR
    STORAGE_ENDPOINT ENDPOINT MSI_ENDPOINT IDENTITY_ENDPOINT OBJECT_ID MSI_RESOURCE_ID FEDERATED_TOKEN_FILE
    USE_FABRIC_ENDPOINT USE_AZURE_CLI SKIP_SIGNATURE CONTAINER_NAME DISABLE_TAGGING FABRIC_TOKEN_SERVICE_URL
    FABRIC_WORKLOAD_HOST FABRIC_SESSION_TOKEN FABRIC_CLUSTER_IDENTIFIER CREDENTIAL_TYPE STORAGE_ENCRYPTION_KEY"""
GOOGLE = """SERVICE_ACCOUNT SERVICE_ACCOUNT_PATH SERVICE_ACCOUNT_KEY BUCKET BUCKET_NAME BASE_URL APPLICATION_CREDENTIALS
    BEARER_TOKEN SKIP_SIGNATURE"""
VARIABLES = {"AWS_": AWS, "AZURE_": AZURE, "GOOGLE_": GOOGLE}
ACCOUNT = {"disable_oauth": True, "client_email": "", "private_key": "", "private_key_id": ""}


def _config(scheme: str, port: int) -> StoreConfig:
    endpoint = f"http://127.0.0.1:{port}" + ("/acc" if scheme == "az" else "")
    secret = {"s3": "hush", "az": "aGFzaA==", "gs": json.dumps(ACCOUNT)}[scheme]
    return StoreConfig("S1", f"{scheme}://bkt/p", endpoint, access_key_id="acc", secret_access_key=secret)


def _constant_headers(head: str) -> set[str]:
    """The header lines that are the same in each request."""
    return {
        line.partition("Signature=")[0] for line in head.splitlines() if "date" not in line and "SharedKey" not in line
    }


@pytest.mark.parametrize("scheme", ["s3", "az", "gs"])
async def test_environment_variables_do_not_change_a_store_with_keys(
    scheme: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with FaultProxy() as server:
        server.do(Fault.ANSWER, status=404, code="BlobNotFound" if scheme == "az" else "NoSuchKey")
        assert await open_store(_config(scheme, server.port)).read("k") is ABSENT
        for value in ("true", "of another program"):
            for prefix, names in VARIABLES.items():
                for name in f"{names} {CLIENT}".split():
                    monkeypatch.setenv(f"{prefix}{name}", value)
            monkeypatch.setenv("SERVICE_ACCOUNT", value)
            monkeypatch.setenv("IDENTITY_ENDPOINT", value)
            assert await open_store(_config(scheme, server.port)).read("k") is ABSENT
        assert len({frozenset(_constant_headers(head)) for head in server.heads}) == 1, server.heads


class _Cloud(BaseHTTPRequestHandler):
    """A proxy, metadata service and store in one, so that no request leaves this machine."""

    seen: list[tuple[str, str]]

    def do_GET(self) -> None:
        self.seen.append((self.path, self.headers.get("authorization", "")))
        token = {"access_token": "T-1", "expires_in": 3600, "token_type": "Bearer", "expires_on": "4102444800"}
        keys = {"AccessKeyId": "ROLE", "SecretAccessKey": "s", "Token": "t", "Expiration": "2100-01-01T00:00:00Z"}
        if "store.example" in self.path:
            code = "BlobNotFound" if "/acc/" in self.path else "NoSuchKey"
            self._answer(404, f"<Error><Code>{code}</Code></Error>")
        else:
            self._answer(200, json.dumps(token | keys))

    def _answer(self, status: int, text: str) -> None:
        self.send_response(status)
        self.send_header("content-length", str(len(text)))
        self.end_headers()
        self.wfile.write(text.encode())

    def log_message(self, *_args: Any) -> None:
        """Log nothing."""


@pytest.fixture
def cloud(monkeypatch: pytest.MonkeyPatch) -> Iterator[tuple[str, list[tuple[str, str]]]]:
    seen: list[tuple[str, str]] = []
    server = ThreadingHTTPServer(("127.0.0.1", 0), type("Cloud", (_Cloud,), {"seen": seen}))
    threading.Thread(target=server.serve_forever, daemon=True).start()
    url = f"http://127.0.0.1:{server.server_port}"
    for name in ("http_proxy", "https_proxy", "HTTP_PROXY", "HTTPS_PROXY"):
        monkeypatch.setenv(name, url)
    for name in ("no_proxy", "NO_PROXY"):
        monkeypatch.delenv(name, raising=False)
    yield url, seen
    server.shutdown()
    server.server_close()


@pytest.mark.parametrize("scheme", ["s3", "az", "gs"])
async def test_a_store_without_keys_uses_the_machines_identity(
    scheme: str, cloud: tuple[str, list[tuple[str, str]]], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    url, seen = cloud
    (tmp_path / "token").write_text("pod")
    monkeypatch.setenv("HOME", str(tmp_path))  # without the user's own credentials
    monkeypatch.setenv("AWS_CONTAINER_CREDENTIALS_FULL_URI", f"{url}/container")
    monkeypatch.setenv("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", str(tmp_path / "token"))
    monkeypatch.setenv("IDENTITY_ENDPOINT", f"{url}/identity")
    monkeypatch.setenv("IDENTITY_HEADER", "header")
    monkeypatch.setenv("GCE_METADATA_HOST", url.removeprefix("http://"))
    monkeypatch.setenv("AWS_ENDPOINT_URL_S3", "http://elsewhere.example")
    monkeypatch.setenv("AZURE_STORAGE_ENDPOINT", "http://elsewhere.example")
    monkeypatch.setenv("GOOGLE_BASE_URL", "http://elsewhere.example")
    endpoint = "http://store.example" + ("/acc" if scheme == "az" else "")
    account = "acc" if scheme == "az" else None
    store = open_store(StoreConfig("S1", f"{scheme}://bkt/p", endpoint, access_key_id=account, allow_http=True))
    assert await store.read("k") is ABSENT
    request_url, authorization = seen[-1]
    assert request_url.startswith("http://store.example")
    assert ("Credential=ROLE/" if scheme == "s3" else "Bearer T-1") in authorization
