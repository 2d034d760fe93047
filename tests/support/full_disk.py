"""Fills a small file system."""

import shutil
from contextlib import suppress
from pathlib import Path


def fill(disk: Path) -> None:
    """Take all free blocks for the file ``filler``."""
    with suppress(OSError), (disk / "filler").open("ab", buffering=0) as file:
        while file.write(bytes(65536)):
            pass
    assert shutil.disk_usage(disk).free == 0
