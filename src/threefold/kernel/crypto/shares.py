"""Splits a secret into three shares, any two of which restore it (SLIP-39). Pure.

The implementation is the library of SLIP-39's authors (shamir-mnemonic). A single share reveals nothing about the
secret. A share has 33 words, from a list of 1024 words that differ in their first four letters. The last three words
are a checksum: it detects up to three wrong words, and can locate a single one.

The split secret is not a master key, but the secret that encrypts a wrapped key (wrapped_keys.py). So new shares
invalidate the old ones without changing the master key.
"""

from __future__ import annotations

import difflib
import re
import unicodedata
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from shamir_mnemonic import MnemonicError, Share, combine_mnemonics, generate_mnemonics

# These are not part of the package's public interface, but its errors do not say which word of a share is wrong.
from shamir_mnemonic.constants import CHECKSUM_LENGTH_WORDS
from shamir_mnemonic.rs1024 import create_checksum
from shamir_mnemonic.wordlist import WORDLIST

from threefold.kernel.errors import BadInput
from threefold.kernel.parsing.text_file import plain_blanks

NEEDED: Final = 2  # shares of a secret; not related to the quorum of the stores
OUT_OF: Final = 3
_WORDS: Final = 33
_WORD_BITS: Final = 10  # the list has 1024 words
_CUSTOM: Final = b"shamir_extendable"
_INDEX_OF_WORD: Final = {word: place for place, word in enumerate(WORDLIST)}
_PREFIX_LETTERS: Final = 4  # the number of letters that identify a word
_BY_PREFIX: Final = {word[:_PREFIX_LETTERS]: word for word in WORDLIST}
_TITLE: Final = re.compile(r"\s*(#.*|(threefold: *)?share \d of \d, .*)", re.IGNORECASE)
_MAX_NAMED: Final = 5


@dataclass(frozen=True, slots=True)
class RestoredSecret:
    """The secret restored from two shares. ``split`` is the number of the splitting, which is not secret."""

    split: int
    secret: bytes = field(repr=False)


def split(secret: bytes) -> tuple[int, list[str]]:
    """Split a secret of 32 random bytes into three shares, any two of which restore it.

    Returns the number of the splitting, and the shares. The library uses additional random numbers of its own.
    """
    (shares,) = generate_mnemonics(1, [(NEEDED, OUT_OF)], secret, iteration_exponent=0)
    return Share.from_mnemonic(shares[0]).identifier, shares


def combine(texts: Sequence[str]) -> RestoredSecret:
    """Restore the secret from two or three shares.

    Raises BadInput. The message says which share is wrong, without revealing any of its words.
    """
    texts = [share for text in texts for share in _shares_in(text)]
    shares = [_read(number, text, len(texts)) for number, text in enumerate(texts, start=1)]
    if len({share.identifier for share in shares}) > 1:
        numbers = ", ".join(f"share {place}: {share.identifier}" for place, share in enumerate(shares, start=1))
        raise BadInput(
            f"the shares are of different splittings ({numbers})",
            hint="new shares invalidate older ones: use the newest",
        )
    distinct = {share.index: text for share, text in zip(shares, texts, strict=True)}
    if len(distinct) < NEEDED:
        raise BadInput(
            f"{NEEDED} of {OUT_OF} shares are required, only {len(distinct)} was given",
            hint="a share that is given twice counts once; ask a second holder",
        )
    try:
        return RestoredSecret(shares[0].identifier, combine_mnemonics(list(distinct.values())[:NEEDED]))
    except MnemonicError:
        raise BadInput(
            "the shares do not match, although each is valid", hint="one of them may be of another splitting"
        ) from None


def check(text: str) -> None:
    """Check the words and the checksum of a single share. Raises BadInput if it is incomplete or wrong."""
    _read(1, _shares_in(text)[0], 1)


def has_words(text: str) -> bool:
    """Decide whether a text may hold a share, because it has words other than titles and comments."""
    return bool(_words(text))


def _shares_in(text: str) -> list[str]:
    """Extract the valid shares from a text that may also have headings and notes.

    If there is none, all words are returned as one share, so that the caller can say what is wrong with it.
    """
    without_notes = "\n".join(line for line in text.splitlines() if set(_words(line)) <= _INDEX_OF_WORD.keys())
    for words in (_words(text), _words(without_notes)):
        runs = (words[start : start + _WORDS] for start in range(len(words) - _WORDS + 1))
        if valid := [" ".join(run) for run in runs if _is_share(run)]:
            return valid
    return [" ".join(_words(text))]


def _is_share(words: list[str]) -> bool:
    """Decide whether these words are a valid SLIP-39 share, including its checksum."""
    try:
        Share.from_mnemonic(" ".join(words))
    except MnemonicError:
        return False
    return True


def _words(text: str) -> list[str]:
    """Extract the words of a share from what a user typed, in their full spelling and their order.

    Users may type them numbered, in capitals, in columns, abbreviated, joined, or with a title.
    """
    lines = [line for line in plain_blanks(text).splitlines() if not _TITLE.fullmatch(line)]
    typed = unicodedata.normalize("NFKC", "\n".join(lines)).lower()
    tokens = re.findall(r"[^\W_]+", typed)
    found = [word for token in tokens if (word := token.lstrip("0123456789"))]
    numbered = re.findall(r"(\d+)[^\w\n]*([^\W\d_]+)", typed)
    if len(numbered) == len(found) and sorted(int(number) for number, _ in numbered) == list(range(1, len(found) + 1)):
        found = [word for _, word in sorted(numbered, key=lambda each: int(each[0]))]
    return [word for each in found for word in _known(each)]


def _known(typed: str) -> list[str]:
    """Expand a typed token into words of the SLIP-39 list: complete an abbreviation, or separate joined words.

    Returns the token itself if it is neither.
    """
    if typed in _INDEX_OF_WORD:
        return [typed]
    whole = _BY_PREFIX.get(typed[:_PREFIX_LETTERS], "")
    if whole.startswith(typed):
        return [whole]
    parts, rest = [], typed
    while rest:
        word = _BY_PREFIX.get(rest[:_PREFIX_LETTERS], "")
        if not word or not rest.startswith(word):
            return [typed]
        parts.append(word)
        rest = rest.removeprefix(word)
    return parts


def _read(number: int, text: str, of: int) -> Share:
    """Parse share ``number`` of the ``of`` shares that were given.

    Raises BadInput, which says at which position a word is unknown or wrong.
    """
    words = text.split()
    which = f"share {number}" if of > 1 else "the share"
    unknown = {place: word for place, word in enumerate(words, start=1) if word not in _INDEX_OF_WORD}
    if unknown:
        places = ", ".join(map(str, [*unknown][:_MAX_NAMED])) + (" ..." if len(unknown) > _MAX_NAMED else "")
        raise BadInput(f"{which}: word {places} is not in the list of words", hint=_nearest(unknown))
    if len(words) != _WORDS:
        raise BadInput(f"{which} has {len(words)} words, not {_WORDS}", hint="enter all words in order, on one line")
    try:
        return Share.from_mnemonic(text)
    except MnemonicError:
        place = _wrong_word_position([_INDEX_OF_WORD[word] for word in words])
        what = f"word {place} is wrong" if place else "more than one word is wrong, or out of order"
        raise BadInput(f"the checksum of {which} is wrong: {what}", hint="compare it word by word") from None


def _nearest(unknown: Mapping[int, str]) -> str:
    """Build the hint for unknown words in a share, which suggests similar words if there are only a few."""
    near = {place: difflib.get_close_matches(word, WORDLIST, n=1) for place, word in unknown.items()}
    if len(near) > _MAX_NAMED or not all(near.values()):
        return "compare it word by word; the first four letters of a word are sufficient"
    return "did you mean " + ", ".join(f"{word} (word {place})" for place, (word,) in near.items()) + "?"


def _wrong_word_position(indices: list[int]) -> int | None:
    """Locate a single wrong word in a share, and return its position, counted from 1, or None.

    It is the word whose replacement makes the checksum valid. The checksum is linear: changing bits of a word changes
    it by the XOR of what each bit changes.
    """
    blank = [0] * (_WORDS - CHECKSUM_LENGTH_WORDS)
    valid = _remainder([*blank, *create_checksum(blank, _CUSTOM)])
    error, origin = _remainder(indices) ^ valid, _remainder([0] * _WORDS)
    for place in range(_WORDS):
        changes = [0]
        for bit in range(_WORD_BITS):
            single = [0] * _WORDS
            single[place] = 1 << bit
            change = _remainder(single) ^ origin
            changes += [change ^ other for other in changes]
        if error in changes:
            return place + 1
    return None


def _remainder(indices: list[int]) -> int:
    """Calculate the checksum over all words of a share, which is the same number for every valid share."""
    first, second, third = create_checksum(indices, _CUSTOM)
    remainder: int = first << 2 * _WORD_BITS | second << _WORD_BITS | third
    return remainder
