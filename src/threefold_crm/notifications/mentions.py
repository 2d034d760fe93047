"""Finds the colleagues that a text mentions with @Name. Pure.

Case, accents and the amount of white space do not matter. The longest full name wins. A first name alone counts if only
one colleague has it. The @ of an e-mail address or a URL is no mention.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Mapping
from typing import Final
from uuid import UUID

_AT: Final = re.compile(r"(?<![\w@/])@(?=\w)")
_GOES_ON: Final = re.compile(r"\w|[-.@]\w")  # the text has a longer name, a domain or an address
# Letters without a decomposition in Unicode, and the typographic apostrophe.
_PLAIN: Final = str.maketrans("\u0142\u00f8\u0111\u00f0\u0131\u2019", "loddi'")


def has_mention(text: str) -> bool:
    """Whether the text may mention someone. Most texts do not, and then need no list of names."""
    return _AT.search(text) is not None


def mentioned(text: str, people: Mapping[UUID, str]) -> set[UUID]:
    """The ids of the mentioned people. ``people``: the full name for each id."""
    ids_by_name = _ids_by_name(people)
    lengths = sorted({len(name) for name in ids_by_name}, reverse=True)
    plain = _plain(text)
    found: set[UUID] = set()
    for at in _AT.finditer(plain):
        names = (plain[at.end() : at.end() + n] for n in lengths if not _GOES_ON.match(plain, at.end() + n))
        found.update(next((ids_by_name[name] for name in names if name in ids_by_name), ()))
    return found


def _ids_by_name(people: Mapping[UUID, str]) -> dict[str, list[UUID]]:
    full: dict[str, list[UUID]] = {}
    first: dict[str, list[UUID]] = {}
    for id_, name in people.items():
        if plain := _plain(name):
            full.setdefault(plain, []).append(id_)
            first.setdefault(plain.partition(" ")[0], []).append(id_)
    return {name: ids for name, ids in first.items() if len(ids) == 1} | full


def _plain(text: str) -> str:
    letters = unicodedata.normalize("NFKD", text.casefold())
    return " ".join("".join(each for each in letters if not unicodedata.combining(each)).translate(_PLAIN).split())
