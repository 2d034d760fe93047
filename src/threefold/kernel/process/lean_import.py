"""Imports a library without optional parts that Threefold does not use, and that would take megabytes of memory."""

from __future__ import annotations

import sys
from importlib import import_module
from typing import Final

# Each library tries to import these modules, and works without them.
_UNUSED: Final = {
    "httpx": ("httpx._main",),  # its command line, with click and pygments
    "structlog": ("rich", "rich.pretty", "rich.traceback"),  # coloured tracebacks, with attrs and pygments
}


def import_lean(library: str) -> None:
    """Import ``library`` as if its unused parts were not installed. Other code can import those afterwards."""
    hidden = [] if library in sys.modules else [name for name in _UNUSED[library] if name not in sys.modules]
    sys.modules.update(dict.fromkeys(hidden))  # type: ignore[arg-type]  # None makes an import fail
    try:
        import_module(library)
    finally:
        for name in hidden:
            sys.modules.pop(name, None)
