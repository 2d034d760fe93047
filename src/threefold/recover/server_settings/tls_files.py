"""Writes what a recovered server needs for TLS: the stored authorities and revocation lists, and a certificate."""

from __future__ import annotations

import os
import socket
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

from threefold.kernel.disk.atomic_file import owner_of, replace_file
from threefold.recover.postgresql_conf import effective
from threefold.recover.server_settings.local_settings import OWN_CERTIFICATE, certificate_files, stored_copy
from threefold.storage.vault.server_record import ServerRecord

_VALID_FROM: Final = datetime(2020, 1, 1, tzinfo=UTC)
_NO_END: Final = datetime(9999, 12, 31, 23, 59, 59, tzinfo=UTC)  # RFC 5280, 4.1.2.5


def write_client_trust(into: Path, server: ServerRecord) -> None:
    """Put the recorded authorities and revocation lists into the data folder, each at its `stored_copy`."""
    for path, text in server.client_trust.items():
        file = into / stored_copy(path)
        has_key = file.is_file() and b"PRIVATE KEY" in file.read_bytes()  # the record lacks that part
        if not has_key:
            _write(into, file, text)


def make_certificate(into: Path) -> None:
    """Create `OWN_CERTIFICATE`, self-signed and with its key, if the server's own is not in the data folder.

    It is used only if PostgreSQL's user turns out to be unable to read that one (local_settings.py).
    """
    files = certificate_files(effective(into))
    is_inside = all(stored_copy(file) == file and (into / file).exists() for file in files)
    if is_inside or (into / OWN_CERTIFICATE).exists():
        return
    from cryptography import x509  # noqa: PLC0415 - a slow import, which most recoveries do not need
    from cryptography.hazmat.primitives import hashes, serialization  # noqa: PLC0415
    from cryptography.hazmat.primitives.asymmetric import rsa  # noqa: PLC0415

    key = rsa.generate_private_key(65537, 2048)  # ssl_ciphers may allow only RSA
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, socket.gethostname())])
    builder = x509.CertificateBuilder(name, name, key.public_key(), x509.random_serial_number(), _VALID_FROM, _NO_END)
    pem = serialization.Encoding.PEM
    secret = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    _write(into, into / OWN_CERTIFICATE, (builder.sign(key, hashes.SHA256()).public_bytes(pem) + secret).decode())


def _write(into: Path, file: Path, text: str) -> None:
    """Write a private file and its folders for the owner of the data folder ``into``."""
    owner = owner_of(into) if os.geteuid() == 0 else None
    for folder in reversed(file.parents):
        if not folder.exists():
            folder.mkdir(0o700)
            if owner:
                os.chown(folder, *owner)
    replace_file(file, text, owner=owner)
