"""Finds the optional parts that a PostgreSQL was built with, in a running server or in its program.

Settings do not show which of them a database depends on. For example, one session can compress values with lz4, and
these stay so. A recovery therefore compares the two builds.
"""

from __future__ import annotations

import subprocess
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from threefold.kernel.errors import Unavailable

# The names are stored with each snapshot. Each has what can fail without it.
BUILD_OPTIONS: Final = {
    "ICU": "collations",
    "lz4": "reading long values",
    "zstd": "the replay",
    "TLS": "encrypted connections",
    "XML": "XML functions",
}
# An expression that any role may evaluate. It raises no error, which would appear in the server's log: so XML is
# recognised by the extension xml2, which is built only with it.
BUILD_OF_SERVER: Final = """\
ARRAY(SELECT option FROM (VALUES
  ('ICU', (SELECT pg_collation_actual_version(oid) IS NOT NULL FROM pg_collation WHERE collprovider = 'i' LIMIT 1)),
  ('lz4', (SELECT 'lz4' = ANY (enumvals) FROM pg_settings WHERE name = 'default_toast_compression')),
  ('zstd', (SELECT 'zstd' = ANY (enumvals) FROM pg_settings WHERE name = 'wal_compression')),
  ('TLS', current_setting('ssl_library') <> ''),
  ('XML', EXISTS (SELECT FROM pg_available_extensions WHERE name = 'xml2'))
) AS options (option, built) WHERE built)"""

_ACCEPTED_WITH: Final = {"lz4": "default_toast_compression=lz4", "zstd": "wal_compression=zstd", "TLS": "ssl=on"}
# No setting depends on these, and some distributions ship pg_config only in a development package.
_MESSAGE_WITHOUT: Final = {"ICU": b"ICU is not supported in this build", "XML": b"unsupported XML feature"}
_TIMEOUT_S: Final = 60.0


def missing_options(bin_dir: Path) -> frozenset[str]:
    """Return the `BUILD_OPTIONS` that the server program in this folder lacks. It starts no server.

    Raises Unavailable if the program cannot be read or does not answer.
    """
    postgres = bin_dir / "postgres"
    try:
        program = postgres.read_bytes()
        missing = {name for name, message in _MESSAGE_WITHOUT.items() if message in program}
        if not _accepts(postgres, _ACCEPTED_WITH.values()):
            missing |= {name for name, setting in _ACCEPTED_WITH.items() if not _accepts(postgres, [setting])}
    except (OSError, subprocess.TimeoutExpired) as error:
        message = f"cannot find out how {postgres} was built ({type(error).__name__})"
        raise Unavailable(message, hint="check that this user can read and run it, and try again") from None
    return frozenset(missing)


def _accepts(postgres: Path, settings: Iterable[str]) -> bool:
    """Return whether the program accepts these settings. Nothing is written, so this works on a full disk."""
    options = [f"--{each}" for each in ("config_file=/dev/null", *settings)]
    command = [str(postgres), "-C", "port", "-D", "/", *options]  # root may run it only with -C as the first argument
    return subprocess.run(command, capture_output=True, timeout=_TIMEOUT_S, check=False, cwd="/").returncode == 0
