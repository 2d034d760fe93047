"""The TLS context of a client that verifies its server."""

from __future__ import annotations

import ssl
from pathlib import Path

from threefold.kernel.errors import BadInput
from threefold.kernel.text_file import pem_text


def client_context(ca_file: Path | None, setting: str) -> ssl.SSLContext:
    """Trusts the system's certificates, and those of ``ca_file``. Raises BadInput, whose hint names ``setting``."""
    context = ssl.create_default_context()
    if ca_file is not None:
        try:
            # Empty text would mean "no data"; a blank is reported as a file without certificates.
            context.load_verify_locations(cadata=pem_text(ca_file.read_bytes(), str(ca_file)) or " ")
        except OSError as error:
            raise BadInput(
                f"cannot read certificates from {ca_file}: {error.strerror}", hint=f"check {setting}"
            ) from None
    return context
