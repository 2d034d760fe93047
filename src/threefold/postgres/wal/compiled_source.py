"""The source and the name of the compiled WAL readers, which hatch_build.py builds with mypyc.

The name contains a hash of the source, so a module that was compiled from other source is never imported. The build
runs this file before the package is installed, so it imports only the standard library.
"""

from __future__ import annotations

import re
from hashlib import sha256
from pathlib import Path
from typing import Final

PREFIX: Final = "_wal_readers_"
_MODULES: Final = ("splitter", "page_search", "heap", "heap_counts", "heap_values")
_INNER_IMPORT: Final = re.compile(
    rf"^from (?:__future__|threefold\.postgres\.wal\.(?:{'|'.join(_MODULES)})) import (?:\([^)]*\)|.*)$", re.MULTILINE
)


def source() -> str:
    """Return the source of the WAL readers joined into one module, within which mypyc calls functions directly."""
    return "from __future__ import annotations\n" + _INNER_IMPORT.sub("", _read(*_MODULES))


def module_name() -> str:
    """Return the name of the compiled module, which ends with a hash of the readers' current source."""
    return PREFIX + sha256(_read(*_MODULES, "heap_events").encode()).hexdigest()[:16]


def _read(*modules: str) -> str:
    """Return the source text of the named modules of this package, joined in the given order."""
    return "\n".join(Path(__file__).with_name(f"{module}.py").read_text(encoding="utf-8") for module in modules)
