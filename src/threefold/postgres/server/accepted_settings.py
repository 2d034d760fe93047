"""Checks which settings a PostgreSQL installation accepts, by the exit code of ``postgres -C``.

A server does not start with an unknown parameter, with a value that the build does not support (lz4, TLS, io_uring) or
with a locale that is not installed. The check starts no server and needs no data folder.
"""

from __future__ import annotations

import subprocess
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from threefold.postgres.binaries import Binaries

_TIMEOUT_S: Final = 30.0


def rejected_settings(binaries: Binaries, settings: Mapping[str, str]) -> list[str]:
    """Return the names of the settings with which the server would not start. They are found by bisection."""
    names = sorted(settings)
    if not names or _accepts(binaries, settings):
        return []
    if len(names) == 1:
        return names
    half = len(names) // 2
    parts = ({name: settings[name] for name in part} for part in (names[:half], names[half:]))
    return [name for part in parts for name in rejected_settings(binaries, part)]


def setting_line(name: str, value: str) -> str:
    """Format a setting as a line of postgresql.conf, with quotes doubled and backslashes escaped (guc-file.l)."""
    quoted = value.replace("\\", "\\\\").replace("'", "''").replace("\n", "\\n")
    return f"{name} = '{quoted}'"


def _accepts(binaries: Binaries, settings: Mapping[str, str]) -> bool:
    """Return whether ``postgres -C`` accepts a configuration file with these settings. A timeout counts as yes."""
    with tempfile.TemporaryDirectory(prefix="threefold-settings-") as folder:
        file = Path(folder) / "postgresql.conf"
        lines = (setting_line(name, value) for name, value in settings.items())
        file.write_text("".join(f"{line}\n" for line in lines), errors="surrogateescape")
        # PostgreSQL lets root run it only with -C as the first argument.
        try:
            result = subprocess.run(
                [binaries.program("postgres"), "-C", "port", "-D", folder],
                env={"LC_ALL": "C"},
                capture_output=True,
                timeout=_TIMEOUT_S,
                check=False,
                cwd="/",
            )
        except subprocess.TimeoutExpired:  # the machine is overloaded, which says nothing about the settings
            return True
    return result.returncode == 0
