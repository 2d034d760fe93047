"""Finds the encoding of a text file. Pure.

The order of evidence: a byte order mark, the zero bytes of UTF-16, the caller's choice, valid UTF-8, and last the code
page in which the words use the letters of one language. A file that fits none is refused.

This module reads only the file that it is given.
"""

from __future__ import annotations

import codecs
import re
from collections.abc import Iterator
from typing import IO, Final

from threefold_crm.model.errors import Invalid

_LATIN_PAGES: Final = ("cp1252", "cp1250", "cp1254", "cp1257", "mac-roman", "cp850")  # the most common one first
_OTHER_PAGES: Final = ("cp1251", "cp1253", "cp1255", "cp1256", "cp874", "cp932", "gbk", "cp949", "cp950")
ENCODINGS: Final = ("utf-8", "utf-16", "latin-1", *_LATIN_PAGES, *_OTHER_PAGES)  # that a caller may name
_READ_AS: Final = {"latin-1": "cp1252", "utf-16": "utf-16-le"}  # browsers also read latin-1 as cp1252
_MARKS: Final = (  # UTF-32 first, because its mark begins with the mark of UTF-16
    (codecs.BOM_UTF32_LE, "utf-32"),
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF8, "utf-8"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)
_ALPHABETS: Final = (
    *(
        "äöüßé",
        "àâæçéèêëîïôœùûü",
        "áéíñóúüªº¿¡",
        "áâãàçéêíóôõúªº",
        "àèéìòù",
        "àçèéíïòóúü",
        "åæøé",
        "åäöéü",
        "áðéíóúýþæö",
    ),
    *("ąćęłńóśźż", "áčďéěíňóřšťúůýž", "áäčďéíĺľňóôŕšťúýž", "áéíóöőúüű", "čćđšž", "ăâîşţ", "çğıöşüİâ"),
    *("āčēģīķļņšūž", "ąčęėįšųūž", "äöõüšž"),
)
_SIGNS: Final = "€£¥§°©®™±²³½×«»…•·\u00a0\u00ad\u00b4\u2018\u2019\u201a\u201c\u201d\u201e\u2013\u2014"  # noqa: RUF001
_PHRASE: Final = re.compile(rb"[A-Za-z ]{0,30}[\x80-\xff][A-Za-z \x80-\xff]{0,60}")
_BLOCK: Final = 2**20
_MAX_PHRASES: Final = 300
_MIN_FIT: Final = 0.6
SAVE_AS: Final = "save the file as 'CSV UTF-8', or choose its encoding"


def detect(file: IO[bytes], named: str = "") -> tuple[str, bool]:
    """The name of the file's encoding, and whether it is a guess."""
    if named and named not in ENCODINGS:
        raise Invalid("unsupported encoding", {"encoding": f"must be one of {', '.join(ENCODINGS)}"})
    file.seek(0)
    head = file.read(4096)
    if marked := next((name for mark, name in _MARKS if head.startswith(mark)), ""):
        return marked, False
    even, odd = head[::2].count(0), head[1::2].count(0)
    if max(even, odd) > len(head) / 8 and max(even, odd) > 4 * min(even, odd):
        return "utf-16-be" if even > odd else "utf-16-le", False
    if named:
        return _READ_AS.get(named, named), False
    try:
        for _ in text_blocks(file, "utf-8"):
            pass
    except Invalid:
        if page := _code_page(_phrases(file), old_mac=b"\r" in head and b"\n" not in head):
            return page, True
        raise
    return "utf-8", False


def codec_of(encoding: str) -> str:
    return "utf-8-sig" if encoding == "utf-8" else encoding


def text_blocks(file: IO[bytes], encoding: str) -> Iterator[str]:
    """The whole text in pieces. Raises Invalid with the line of the first byte that the encoding does not have."""
    file.seek(0)
    decoder, line = codecs.getincrementaldecoder(codec_of(encoding))(), 1
    try:
        while block := file.read(_BLOCK):
            yield decoder.decode(block)
            line += block.count(b"\n")
        yield decoder.decode(b"", final=True)
    except UnicodeDecodeError as error:
        line += error.object.count(b"\n", 0, error.start)
        byte = error.object[error.start : error.start + 1].hex().upper()
        raise Invalid(f"the file is not valid {encoding}: byte {byte} in line {line}", hint=SAVE_AS) from None
    except UnicodeError:
        raise Invalid(f"the file is not valid {encoding}", hint=SAVE_AS) from None


def _phrases(file: IO[bytes]) -> list[bytes]:
    """The first runs of words that contain a byte outside ASCII."""
    file.seek(0)
    found: list[bytes] = []
    while len(found) < _MAX_PHRASES and (block := file.read(_BLOCK // 16)):
        if not block.isascii():
            found += _PHRASE.findall(block)
    return found[:_MAX_PHRASES]


def _code_page(phrases: list[bytes], *, old_mac: bool) -> str:
    """Guess the code page of a file from some of its phrases. Returns "" if none fits, or for damaged UTF-8.

    ``old_mac`` says that the lines end as in Excel's "CSV (Macintosh)".
    """
    if sum(_is_utf8(phrase) for phrase in phrases) * 2 >= len(phrases):
        return ""  # UTF-8 with some damaged bytes
    sample = b"\n".join(phrases)
    high = sum(byte > 127 for byte in sample)
    fits = {page: sum(_fitting(phrase.decode(page, "replace")) for phrase in phrases) / high for page in _LATIN_PAGES}
    is_latin = max(fits.values()) > 0.95 and re.search(rb"[a-z][\x80-\xff]|[\x80-\xff][a-z]", sample)  # Żółć
    if not is_latin and sum(map(len, re.findall(rb"[\x80-\xff]{3,}", sample))) * 2 > high:  # whole words
        return _other_script(phrases)
    if b"\xff" in sample:  # a space in cp850, which fits everywhere
        fits["cp850"] = 0
    pages = ("mac-roman", *_LATIN_PAGES) if old_mac else _LATIN_PAGES
    best = next(page for page in pages if fits[page] >= max(fits.values()) - 0.03)
    return best if fits[best] >= _MIN_FIT else ""


def _is_utf8(phrase: bytes) -> bool:
    return "\ufffd" not in phrase.decode("utf-8", "replace")


def _fitting(phrase: str) -> float:
    """How many characters outside ASCII fit one language. A capital or a sign inside a word does not fit."""
    text = re.sub(r"(?<=[a-z])[À-ÖØ-ÞĄŁŚŠŽŒŸ]|(?<=\w)[£¥§©±²³½«»…•\u201a\u201e](?=\w)", "\ufffd", phrase)
    odd = [each if each == "İ" else each.lower() for each in text if not each.isascii()]
    in_word = len(re.findall(r"[£¥±³](?=[a-z])|(?<=[a-z]{2})[£¥±³]", text))
    letters = max(sum(each in alphabet for each in odd) for alphabet in _ALPHABETS)
    icelandic = sum(each in "ðþý" for each in odd) / 10  # Turkish letters have the same bytes and are more common
    return letters + sum(each in _SIGNS for each in odd) - in_word - icelandic


def _other_script(phrases: list[bytes]) -> str:
    from charset_normalizer import from_bytes  # noqa: PLC0415 - slow to import, and seldom needed

    sample = b"\n".join(phrases)
    words = re.findall(r"[^\x00-\x7f]{2,}", sample.decode("cp1251", "replace"))
    russian = [word for word in words if re.fullmatch("[А-ЯЁІЇЄ]?[а-яёіїє]+|[А-ЯЁ]{2,4}", word)]  # noqa: RUF001
    vowels = sum(each in "аеиоуыяіё" for word in russian for each in word.lower())
    matches = from_bytes(sample, cp_isolation=list(_OTHER_PAGES))
    best = matches.best()
    if (best is None or best.coherence < 0.3) and len(russian) > 0.9 * len(words) and vowels > len(words):
        return "cp1251"  # too few words for the library's statistics
    return best.encoding if best else ""
