"""A time of day for each host, which a scenario can shift while the host's processes run (clock_offset.c)."""

from __future__ import annotations

import shutil
import struct
import subprocess
from pathlib import Path

COMPILER = shutil.which("cc") or shutil.which("gcc")
_SOURCE = Path(__file__).with_name("clock_offset.c")


class HostClock:
    """The clock of all processes that start with ``environment``."""

    def __init__(self, folder: Path) -> None:
        assert COMPILER, "a wrong clock needs a C compiler"
        self._offset, library = folder / "clock", folder / "clock_offset.so"
        self._offset.write_bytes(bytes(8))
        self._offset.chmod(0o644)
        options = ["-shared", "-fPIC", "-O2", f'-DOFFSET_FILE="{self._offset}"']
        subprocess.run([COMPILER, *options, "-o", library, _SOURCE, "-ldl"], check=True)
        library.chmod(0o755)
        self.environment = {"LD_PRELOAD": str(library)}

    def set_offset(self, seconds: int) -> None:
        with self._offset.open("r+b") as file:
            file.write(struct.pack("q", seconds))
