"""Decides whether the administrator has accepted a gap in the protection of the files. Pure.

Each gap has a key of the form ``KIND:SUBJECT``, such as ``link:uploads/archive``. Its hint shows the key, and the
setting ``accept`` in [system] lists the accepted ones. An accepted gap is no reason in the state; `status` and a
recovery still name it.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable


def is_accepted(key: str, accepted: Iterable[str]) -> bool:
    """Whether one of the values of ``accept`` matches the key. In a value, ``*`` stands for any text."""
    return any(re.fullmatch(".*".join(map(re.escape, each.split("*"))), key, re.DOTALL) for each in accepted)


def accept_hint(key: str) -> str:
    """The part of a hint that says how to accept this gap."""
    return f"add {quoted(key)} to `accept` in [system]"


def quoted(text: str) -> str:
    """Write printable text as a string of TOML, for a line that the user copies into the settings."""
    return json.dumps(text, ensure_ascii=False)
