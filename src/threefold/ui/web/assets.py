"""The shared templates and static files, and the Jinja environment of all pages."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from jinja2 import Environment, FileSystemLoader, StrictUndefined

from threefold.kernel.output.words import plural, sentence

_TEMPLATES: Final = Path(__file__).parent / "templates"
STATIC: Final = Path(__file__).parent / "static"
STATIC_PACKAGE: Final = ("threefold.ui.web", "static")  # the same folder, for Starlette's StaticFiles


def environment(templates: Path, **filters: Callable[..., Any]) -> Environment:
    """Finds a template in ``templates``, and else among the shared ones. All output is escaped."""
    made = Environment(
        loader=FileSystemLoader([templates, _TEMPLATES]),
        autoescape=True,
        undefined=StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
        auto_reload=False,
    )
    made.filters.update({"plural": plural, "sentence": sentence, **filters})
    return made
