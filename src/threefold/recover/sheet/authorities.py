"""Reads certificate authorities for the sheet, and finds those that this machine trusts but a new one would not."""

from __future__ import annotations

import os
import re
from contextlib import suppress
from pathlib import Path
from typing import Final

from threefold.kernel.errors import ThreefoldError
from threefold.kernel.parsing import text_file

BEGIN: Final = "-----BEGIN CERTIFICATE-----"
MAX_PRINTED: Final = 4  # certificates of one file; a system's bundle would fill fifty pages
_END: Final = "-----END CERTIFICATE-----"
_CERTIFICATE: Final = re.compile(rf"{BEGIN}([A-Za-z0-9+/=\s]+){_END}")
_PEM_LINE: Final = re.compile(r".{1,64}")
# For Debian, Red Hat and SUSE: where an administrator adds authorities, and the bundle of all trusted ones.
_ADDED: Final = ("/usr/local/share/ca-certificates", "/etc/pki/ca-trust/source/anchors", "/etc/pki/trust/anchors")
_BUNDLES: Final = (
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",
    "/etc/ssl/ca-bundle.pem",
)


def read_certificates(file: Path) -> list[str]:
    """Read each certificate of a PEM file, without any private key that it also has. Raises BadInput."""
    bodies = _CERTIFICATE.findall(text_file.plain_blanks(text_file.read_text(file)))
    return ["\n".join([BEGIN, *_PEM_LINE.findall("".join(each.split())), _END, ""]) for each in bodies]


def own_authorities() -> str:
    """Return the certificates that SSL_CERT_FILE, SSL_CERT_DIR or the administrator has added, as PEM.

    The result is "" if there are too many to print, because they may then be public ones.
    """
    named = _readable(os.environ.get("SSL_CERT_FILE", ""), *os.environ.get("SSL_CERT_DIR", "").split(os.pathsep))
    if len(named) > MAX_PRINTED:  # the variables replace the system's bundle, so they often name an extended copy
        named -= _readable(*_BUNDLES)
    for found in (named | _readable(*_ADDED), named):
        if len(found) <= MAX_PRINTED:
            return "".join(sorted(found))
    return ""


def _readable(*places: str) -> set[str]:
    """Collect the certificates in these files and folders, as far as this user can read them."""
    found: set[str] = set()
    for place in filter(None, places):
        files = [Path(folder, name) for folder, _, names in os.walk(place) for name in names]
        for file in files or [Path(place)]:
            with suppress(OSError, ThreefoldError):
                if file.is_file():
                    found.update(read_certificates(file))
    return found
