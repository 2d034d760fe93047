"""The locations of the shared templates and static files."""

from __future__ import annotations

from pathlib import Path
from typing import Final

TEMPLATES: Final = Path(__file__).parent / "templates"
STATIC: Final = Path(__file__).parent / "static"
STATIC_PACKAGE: Final = ("threefold.ui.web", "static")  # the same folder, for Starlette's StaticFiles
