"""Renews the generated text that the pages of the reference contain: `make reference`.

Settings, findings and metrics are committed, so that a reader of the repository finds them without the site. The
options of the commands are only on the site (`pages.with_generated`), because `--help` shows them too.
"""

from __future__ import annotations

import pkgutil
import re
from pathlib import Path
from typing import Final

REFERENCE: Final = Path(__file__).parents[2] / "docs/reference"
_END: Final = "<!-- end of the generated text -->"
BLOCK: Final = re.compile(rf"(<!-- `make reference` writes this with (\S+) -->).*?{_END}", re.DOTALL)


def renewed(text: str) -> str:
    """Return a page in which each generated block has what its function returns now."""
    return BLOCK.sub(lambda block: f"{block[1]}\n\n{pkgutil.resolve_name(block[2])()}\n\n{_END}", text)


def main() -> None:
    """Write the pages that have changed, and name them."""
    for page in sorted(REFERENCE.glob("*.md")):
        text = page.read_text()
        if (new := renewed(text)) != text:
            page.write_text(new)
            print(f"renewed {page.name}")


if __name__ == "__main__":
    main()
