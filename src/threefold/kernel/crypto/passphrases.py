"""Normalises recovery passphrases as users type them. Pure.

`threefold init` prints a passphrase of six groups of five characters. Users may type it in capitals, with blanks, or
without hyphens: all these forms unlock the same key. A passphrase that the user has chosen is first tried as typed,
then with the changes that editors and keyboards may have made.
"""

from __future__ import annotations

import re
import unicodedata
from typing import Final

from threefold.kernel.parsing.text_file import plain_blanks, stripped

ALPHABET: Final = "abcdefghjkmnpqrstuvwxyz23456789"  # without characters that look similar
GROUPS: Final = 6
GROUP_CHARACTERS: Final = 5
_MARK: Final = "\ufeff"
_SINGLE: Final = dict.fromkeys(map(ord, "\u2018\u2019\u201a\u201b\u2032\u00b4`"), "'")
_DOUBLE: Final = dict.fromkeys(map(ord, "\u201c\u201d\u201e\u201f\u2033\u00ab\u00bb"), '"')
_DASHES: Final = dict.fromkeys(map(ord, "\u2010\u2011\u2012\u2013\u2014\u2015\u2212"), "-")
_QUOTED: Final = re.compile(r"""(["'])(.+)\1""", re.DOTALL)
_GROUP: Final = f"[{ALPHABET}]{{{GROUP_CHARACTERS}}}"
_PRINTED: Final = re.compile(rf"\b{_GROUP}(?:-{_GROUP}){{{GROUPS - 1}}}\b")
_LABEL: Final = re.compile(r"(?:new )?(?:recovery )?passphrase ?:", re.IGNORECASE)
_MAX_FROM_PAGE: Final = 3  # each form costs one key derivation


def printed_form(text: str) -> str | None:
    """Normalise a typed passphrase to the six hyphenated groups that `threefold init` prints.

    Returns None if ``text`` is not such a passphrase.
    """
    words = _words(text)
    groups = [word for word in words if len(word) == GROUP_CHARACTERS and set(word) <= set(ALPHABET)]
    joined = "".join(words)
    if len(groups) != GROUPS:  # grouped differently, or not at all: there must be no other text
        if len(joined) != GROUPS * GROUP_CHARACTERS or not set(joined) <= set(ALPHABET):
            return None
        groups = [joined[at : at + GROUP_CHARACTERS] for at in range(0, len(joined), GROUP_CHARACTERS)]
    return "-".join(groups)


def form_to_wrap(text: str) -> str:
    """Return the spelling of a passphrase with which a new wrapped key is encrypted.

    `spellings` finds that spelling from ``text`` again. A user's own passphrase is kept, except for white space at its
    ends, which a passphrase file cannot give.
    """
    clean = stripped(text)
    printed = printed_form(clean)
    label = _LABEL.match(clean)
    characters = "".join(_words(clean[label.end() :] if label else clean))
    return printed if printed and printed.replace("-", "") == characters else clean or text


def spellings(text: str, page: str = "") -> tuple[str, ...]:
    """Return all spellings of a typed passphrase that are worth trying on a wrapped key.

    The order is: as typed, as printed, and without the changes of editors and keyboards. ``page`` is the whole file, if
    ``text`` is its first line.
    """
    clean = stripped(text)
    plain = " ".join(plain_blanks(clean).translate(_SINGLE).translate(_DOUBLE).translate(_DASHES).split())
    quoted = _QUOTED.fullmatch(plain)
    forms = [text, printed_form(text), clean, plain, quoted and quoted[2]]
    forms += [unicodedata.normalize("NFC", clean), unicodedata.normalize("NFD", clean)]
    if page != text:
        forms += [printed_form(page), " ".join(plain_blanks(page).split())]
    forms += _on_page(page or text)
    forms.append(_MARK + clean)  # version 0.1 included the byte order mark of the file
    return tuple(dict.fromkeys(form for form in forms if form))


def _on_page(page: str) -> list[str]:
    """Find the passphrases on a page with other text too, such as a recovery sheet or the output of `init`."""
    lines = plain_blanks(page).splitlines()
    found = _PRINTED.findall("\n".join(lines).translate(_DASHES).lower())
    found += [stripped(line[label.end() :]) for line in lines if (label := _LABEL.search(line))]
    found += [phrase for line in lines if (phrase := printed_form(line))]
    return list(dict.fromkeys(filter(None, found)))[:_MAX_FROM_PAGE]


def _words(text: str) -> list[str]:
    """Split a typed passphrase into its groups of letters and digits, in lower case."""
    return re.findall(r"[^\W_]+", unicodedata.normalize("NFKC", plain_blanks(text)).lower())


def likely_typing_error(text: str) -> str:
    """Describe a likely typing error in a rejected passphrase, without revealing any of its characters.

    Returns "" if the text does not look like a mistyped passphrase of `threefold init`.
    """
    words = _words(text)
    if abs(len(words) - GROUPS) > 1 or sum(len(word) == GROUP_CHARACTERS for word in words) < GROUPS - 2:
        return ""
    if len(words) != GROUPS:
        return f"a passphrase from `threefold init` has {GROUPS} groups, this one has {len(words)}"
    for number, word in enumerate(words, start=1):
        if len(word) != GROUP_CHARACTERS:
            return f"group {number} has {len(word)} characters, not {GROUP_CHARACTERS}"
        if not set(word) <= set(ALPHABET):
            return f"group {number} has an invalid character: printed passphrases never contain 0, 1, i, l or o"
    return ""
