"""Updates the states in docs/explanation/failover.md: ``python -m tests.support.failover.state_diagram``."""

from __future__ import annotations

import re
from pathlib import Path

from threefold.engine.failover.states import mermaid, table

DOCUMENT = Path(__file__).parents[3] / "docs" / "explanation" / "failover.md"
_PLACE = re.compile(r"(<!-- drawn from failover/states.py -->\n).*(\n<!-- end -->)", re.DOTALL)


def drawn(text: str) -> str:
    """Returns the document with the current table."""
    drawing = f"```mermaid\n{mermaid()}\n```\n\n{table()}"
    new, places = _PLACE.subn(lambda found: found[1] + drawing + found[2], text)
    assert places == 1, "the document has no markers for the table"
    return new


if __name__ == "__main__":
    DOCUMENT.write_text(drawn(DOCUMENT.read_text()))
