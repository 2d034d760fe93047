"""Credentials and certificates as Windows saves them."""

from __future__ import annotations

import ssl

import pytest

from tests.support.monitoring.receivers import tls_context
from threefold.kernel.parsing.text_file import pem_text
from threefold.storage.server.access_key_file import from_file

LINE = "backup-key 0123456789abcdef0123456789abcdef"
ENCODINGS = ["utf-8-sig", "utf-16", "utf-16-le"]


@pytest.mark.parametrize("encoding", ENCODINGS)
def test_credentials_of_the_storage_server(tmp_path, encoding) -> None:
    clean, saved = tmp_path / "clean", tmp_path / "saved"
    clean.write_text(LINE + "\n")
    saved.write_bytes(f"{LINE}\r\n".encode(encoding))
    for path in (clean, saved):
        path.chmod(0o600)
    assert from_file(saved) == from_file(clean)


@pytest.mark.parametrize("encoding", ENCODINGS)
def test_certificates(tmp_path, encoding) -> None:
    tls_context(tmp_path / "server.pem")
    saved = ("# Zürich\n" + (tmp_path / "server.pem").read_text()).replace("\n", "\r\n").encode(encoding)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(cadata=pem_text(saved, "ca.pem"))
    assert context.cert_store_stats()["x509"] == 1
