"""Searches a customer's page for details of the system's operation."""

from __future__ import annotations

import re

from tests.support.browser.world import Person

INTERNALS = re.compile(
    r"\b(epoch|timeline|lsn|wal|stores|standby|primary|replica\w*|postgres\w*|database|quorum|idempotency|dpop|proof"
    r"|incident|north|south|this machine|served by)\b|\b[0-9A-F]+/[0-9A-F]{6,8}\b|[0-9a-f]{8}-[0-9a-f]{4}-",
    re.IGNORECASE,
)
_ALL_TEXTS = """() => [document.title, document.body.textContent, ...[...document.querySelectorAll("*")].flatMap(
    element => ["title", "aria-label", "placeholder", "alt"].map(name => element.getAttribute(name) ?? ""))
].join(" ")"""


async def expect_no_internals(person: Person) -> None:
    """Search the text of the page, including hidden parts, tooltips and labels."""
    text = await person.page.evaluate(_ALL_TEXTS)
    found = [text[max(match.start() - 40, 0) : match.end() + 40] for match in INTERNALS.finditer(text)]
    assert found == [], person.page.url
