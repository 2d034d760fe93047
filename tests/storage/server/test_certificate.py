"""The real server process takes a renewed certificate. tests/kernel/test_tls.py has the variants."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from pathlib import Path
from urllib.parse import urlsplit

from tests.support.server_certificates import self_signed, served_certificate


def test_a_renewed_certificate_is_served_without_a_restart(launch, tmp_path: Path) -> None:
    now, certificate, key = datetime.now(UTC), tmp_path / "s1.pem", tmp_path / "s1.key"
    (old, old_key), (new, new_key) = (self_signed(now - timedelta(1), now + timedelta(days)) for days in (3, 90))
    certificate.write_bytes(old)
    key.write_bytes(old_key)
    port = urlsplit(launch(tls_cert=str(certificate), tls_key=str(key)).endpoint).port
    key.write_bytes(new_key)
    assert served_certificate(port) == old
    certificate.write_bytes(new)
    assert served_certificate(port) == new
