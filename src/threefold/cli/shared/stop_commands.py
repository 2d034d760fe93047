"""The commands that end the wait of commits after Threefold has stopped. They need no readable settings."""

from __future__ import annotations

import shlex
from pathlib import Path

from rich.markup import escape


def commands_after_stop(folder: Path) -> list[str]:
    """Return one line of markup for each way to let the commits go on."""
    named = escape(shlex.quote(str(folder)))
    return [
        f"  to protect again:       threefold up {named}",
        f"  to take the wait back:  threefold down {named} --release",
    ]
