"""Decides whether the administrator has accepted a finding, or a gap in the protection of the files. Pure.

A finding is accepted by its id.

Each gap has a key of the form ``KIND:SUBJECT``, such as ``link:uploads/archive``. Its hint shows the key, and the
setting ``accept`` in [system] lists the accepted ones. An accepted gap is no reason in the state; `status` and a
recovery still name it.
"""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Iterable
from typing import Final

from threefold.kernel.output.finding import Finding

_OF_A_SET: Final = ("missing", "mass-change", "encrypted", "link", "open", "busy", "rows", "lookup")
_OF_THE_SYSTEM: Final = ("set", "keys", "elsewhere", "database", "folder")


def is_accepted(key: str, accepted: Iterable[str]) -> bool:
    """Decide whether a value of the setting ``accept`` matches a gap's key. In a value, ``*`` stands for any text."""
    return any(re.fullmatch(".*".join(map(re.escape, each.split("*"))), key, re.DOTALL) for each in accepted)


def accepts(accepted: Iterable[str], finding: Finding) -> bool:
    """Decide whether a value of the setting ``accept`` is the finding's id, or its beginning up to a slash.

    The kind must be spelled out, so a lone ``*`` accepts only the gaps of files.
    """
    of_kind = [each for each in accepted if each.partition("/")[0] == finding.kind]
    return is_accepted(finding.id, [*of_kind, *(f"{each}/*" for each in of_kind)])


def meaningless(accepted: Iterable[str], sets: Collection[str]) -> list[str]:
    """Return the values of the setting ``accept`` that can match no gap, because of an unknown kind or set."""
    starts = [f"{kind}:{name}{end}" for kind in _OF_A_SET for name in sets for end in ("/", "@", "\0")]
    starts += [f"{kind}:" for kind in _OF_THE_SYSTEM]

    def can_match(value: str) -> bool:
        """Decide whether the text before the value's first ``*`` fits the beginning of any possible key."""
        fixed, star, _ = f"{value}\0".partition("*")
        return any(fixed.startswith(each) or (star and each.startswith(fixed)) for each in starts)

    return [each for each in accepted if is_gap_key(each) and not can_match(each)]


def is_gap_key(value: str) -> bool:
    """Decide whether a value of the setting ``accept`` is meant for gaps of files, and not as a finding's id."""
    return any(sign in value.partition("/")[0] for sign in ":*")


def accept_hint(key: str) -> str:
    """Return the part of a hint that tells the administrator how to accept the gap with this key."""
    return f"add {quoted(key)} to `accept` in [system]"


def quoted(text: str) -> str:
    """Write printable text as a string of TOML, for a line that the user copies into the settings."""
    return json.dumps(text, ensure_ascii=False)
