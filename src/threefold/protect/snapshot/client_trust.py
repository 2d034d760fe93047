"""Reads the files by which the primary judges its clients' certificates: the authorities, and their revocation lists.

A base backup lacks them if they are links or outside the data folder, and does not follow their changes. Threefold's
role may read no file through SQL, so they are read from this machine's disk. Only their public parts are kept.
"""

from __future__ import annotations

import re
from contextlib import suppress
from pathlib import Path
from typing import Final

from threefold.storage.vault.server_record import ServerRecord

_PUBLIC: Final = re.compile(r"-----BEGIN ((?:TRUSTED )?CERTIFICATE|X509 CRL)-----[\w+/=\s]+-----END \1-----")


def read_client_trust(record: ServerRecord) -> dict[str, str]:
    """Return the content of each readable file by its path in the settings. Of a folder, it has all files or none."""
    found: dict[str, str] = {}
    data = Path(record.data_directory)
    for setting in ("ssl_ca_file", "ssl_crl_file", "ssl_crl_dir"):
        if not (path := record.value(setting)):
            continue
        with suppress(OSError):
            names = [path]
            if setting == "ssl_crl_dir":
                names = [f"{path}/{file.name}" for file in (data / path).iterdir()]
            found |= {name: _public_parts(data / name) for name in names if (data / name).is_file()}
    return {name: text for name, text in found.items() if text}


def _public_parts(file: Path) -> str:
    return "".join(f"{block[0]}\n" for block in _PUBLIC.finditer(file.read_text(errors="replace")))
