"""Replaces the project's own terms in the message of an error, a note or a log line, for a newcomer. Pure.

A finding states its plain words itself. It needs this module only for a message that it quotes. No pattern is a single
word, because that could be the name of a role, a store or a file.
"""

from __future__ import annotations

import re
from typing import Final

_TERMS: Final = (
    (r"; Is the server running [^?]*\?", ""),  # libpq's own hint
    (r"is not voting", "does not count for commits"),
    (r"^RPO > 0: ", ""),
    (r"no DRaaS server is connected", "Threefold is not connected"),
    (r"no DRaaS server has protected", "Threefold has not protected"),
    (r"commits wait until one runs", "commits wait until it runs"),
    (r"(the|a) DRaaS server", "Threefold"),
    (r"DRaaS server", "Threefold service"),
    (r"\b(a|no|the|its) leader(?= )", r"\1 Threefold service"),
    (r"cannot be fenced", "cannot be locked out"),
    (r"begins a new epoch", "reconnects to the stores"),
    (r"the guard confirms commits", "commits do not wait for the stores"),
    (r"no guard is connected", "the service that limits the wait is not connected"),
    (r"the guard(?![/\w-])", "the service that limits the wait"),
    (r"the WAL for replication slot \w+", "the changes that the stores lack"),
    (r"\b(a|no|the|newest|last) scrub\b", r"\1 check of the stored data"),
    (r"replication slot threefold\w* keeps (.*?) of WAL", r"PostgreSQL keeps \1 of WAL for Threefold"),
    (r"durability is async", "the settings allow that"),
    (r"is (filling|being filled)", "is receiving its copy"),
)


def plain_terms(message: str) -> str:
    """Return the message without terms such as "DRaaS server" and "guard"."""
    for term, words in _TERMS:
        message = re.sub(term, words, message)
    return message
