"""Renders text and tables with rich. A server that only writes a log does without this module, which takes 3 MB.

Only the styles in `_STYLES` are markup. Other square brackets, for example in a path or a name, are printed unchanged.
"""

from __future__ import annotations

import os
import re
from typing import Any, Final

from rich.console import Console, RenderableType
from rich.text import Text

from threefold.cli.shared.wrapping import wrap

_WIDE = 200
_PADDING: Final = re.compile(r"(?<! ) +$", re.MULTILINE)  # of a table; in a narrower window, it adds empty lines
_STYLES: Final = r"(?:bold|dim|red|green|yellow|blue|cyan|magenta)"
_TEXT_BRACKET: Final = re.compile(rf"(?<!\\)\[(?!/?(?:{_STYLES}(?: {_STYLES})*)?\])")


class Terminal(Console):
    """A console that treats only the styles in `_STYLES` as markup."""

    def __init__(self, *, stderr: bool = False, width: int | None = None, soft_wrap: bool = False) -> None:
        super().__init__(stderr=stderr, width=width, soft_wrap=soft_wrap, highlight=False, emoji=False)

    def render_str(self, text: str, *, markup: bool | None = None, **options: Any) -> Text:
        if markup is not False:
            text = _TEXT_BRACKET.sub(r"\\[", text)
        return super().render_str(text, markup=markup, **options)


def print_parts(*parts: RenderableType, stderr: bool = True, wraps: bool = True) -> None:
    """Write text and tables in one piece. A pipe without COLUMNS gets whole lines, and room for every table."""
    console = Terminal(stderr=stderr)
    stream = console.file
    if not (stream.isatty() or os.environ.get("COLUMNS", "").isdecimal()):
        console.width = _WIDE
    is_narrow = stream.isatty() or console.width < _WIDE
    printed = []
    for part in parts:
        is_text = isinstance(part, str) or (wraps and isinstance(part, Text))
        with console.capture() as captured:
            console.print(part, soft_wrap=getattr(part, "soft_wrap", is_text), crop=False)
        text = _PADDING.sub("", captured.get())
        printed.append(wrap(text, console.width) if wraps and is_text and is_narrow else text)
    stream.write("".join(printed))
    stream.flush()


def print_plain(text: str, label: str = "", style: str = "") -> None:
    """Write a message that has no markup to stderr, after its ``label`` in this ``style``."""
    print_parts(Text.assemble((label, style), " ", text) if label else Text(text))


def plain_text(part: RenderableType) -> str:
    """Render a text or a table without styles."""
    console = Terminal(width=_WIDE)
    with console.capture() as captured:
        console.print(part, soft_wrap=isinstance(part, str))
    return Text.from_ansi(captured.get()).plain
