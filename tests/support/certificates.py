"""Limits the trusted certificate authorities to one, because every store client parses all of them when it is created.

Tests connect to loopback only, and name their own authority for TLS. Downloads use `system_environment`.
"""

from __future__ import annotations

import json
import os
import ssl
from pathlib import Path

_VARIABLES = ("SSL_CERT_FILE", "SSL_CERT_DIR")
_SAVED = "TF_SYSTEM_CERTIFICATES"


def trust_one_authority(folder: Path) -> None:
    """Applies to this process and its children. One is needed, because obstore creates no client without any."""
    authorities = ssl.create_default_context().get_ca_certs(binary_form=True)
    if not authorities or "THREEFOLD_TEST_STORE_URL" in os.environ:  # that store may be at a provider
        return
    (folder / "authority.pem").write_text(ssl.DER_cert_to_PEM_cert(authorities[0]))
    os.environ[_SAVED] = json.dumps({name: os.environ.pop(name, None) for name in _VARIABLES})
    os.environ["SSL_CERT_FILE"] = str(folder / "authority.pem")


def system_environment() -> dict[str, str]:
    """The environment with all authorities of the system."""
    restored = {**os.environ, **json.loads(os.environ.get(_SAVED, "{}"))}
    return {name: value for name, value in restored.items() if value is not None}
