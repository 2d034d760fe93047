"""Regular expressions for PostgreSQL that find a name, an address or a telephone number as people write it. Pure.

They spell out both cases and the ends of a word, because PostgreSQL knows these only for the database's locale.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Iterable
from typing import Final

from threefold_crm.model import phone_numbers

_LETTER: Final = r"[0-9A-Za-z\u00c0-\u052f]"  # of scripts that put spaces between words
_WRITTEN_OUT: Final = {"ä": "ae", "ö": "oe", "ü": "ue", "ß": "ss", "ø": "oe", "å": "aa", "'": "\u2019", "\u2019": "'"}
_SPACE: Final = r"[\s_\u00a0]+"
_BETWEEN_DIGITS: Final = r"[ \u00a0()./-]{0,3}"
_MIN_DIGITS: Final = 7
_MIN_BYTES: Final = 3


def of(term: str) -> str:
    """The spellings of a term; none if it is too short to tell anything. A name may begin with the family name."""
    if "@" not in term and len(digits := phone_numbers.national(phone_numbers.dialled(term))) >= _MIN_DIGITS:
        return r"(?:(?:\+|00)[0-9]{1,3}[ ./-]*)?(?:\(0\) ?|\(?0?)" + _BETWEEN_DIGITS.join(digits)
    words = [_letters(word) for word in term.replace(",", " ").split()]
    if len(term.encode()) < _MIN_BYTES or not any(map(str.isalpha, term)):
        return ""
    if len(words) == 1:
        return words[0]
    return f"{f',?{_SPACE}'.join(words)}|{words[-1]},?{_SPACE}{_SPACE.join(words[:-1])}"


def is_one_word(term: str) -> bool:
    """Such a name can also be a common word, or the first name of somebody else."""
    return len(term.split()) == 1 and "@" not in term and not phone_numbers.is_number(term)


def any_of(terms: Iterable[str]) -> str:
    return "|".join(filter(None, map(of, sorted(terms)))) or "a^"  # which matches nothing


def as_word(pattern: str) -> str:
    return f"(?<!{_LETTER})(?:{pattern})s?(?!{_LETTER})"


def exactly(term: str) -> str:
    """Return a regular expression that matches the spellings of a term where it stands alone.

    It does not match a part of a double name, of a longer address, or of a number with an extension.
    """
    joint = "[._+-]" if "@" in term else "-"
    return f"(?<!{_LETTER}{joint}?)(?:{any_of([term])})(?!{joint}?{_LETTER})"


def _letters(word: str) -> str:
    return "".join(_letter(each) for each in unicodedata.normalize("NFC", word))


def _letter(letter: str) -> str:
    split = unicodedata.normalize("NFD", letter)
    bare = "".join(each for each in split if not unicodedata.combining(each))
    forms = {letter, split, bare or letter, _WRITTEN_OUT.get(letter.lower(), letter)}
    cased = {each for form in forms for each in (form, form.lower(), form.upper(), form.title())}
    return f"(?:{'|'.join(map(re.escape, sorted(cased)))})"
