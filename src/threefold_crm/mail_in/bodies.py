"""Collects the text and the files of a message from its parts. Pure.

The content of a signed message is taken out: S/MIME (RFC 5652) and PGP (RFC 4880). No signature is checked.
"""

from __future__ import annotations

import hashlib
import mimetypes
import re
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from html import escape
from itertools import takewhile
from typing import Final

from threefold_crm.mail_in import charsets, html_text, mime, tnef
from threefold_crm.mail_in.mime import Budget, MimePart

_SIGNED_DATA: Final = bytes.fromhex("2a864886f70d010702")
_ENVELOPED_DATA: Final = (bytes.fromhex("2a864886f70d010703"), bytes.fromhex("2a864886f70d0109100117"))
_DATA: Final = bytes.fromhex("2a864886f70d010701")
_OCTETS, _IDENTIFIER, _CONSTRUCTED, _CONTENT = 0x04, 0x06, 0x20, 0xA0
_UNTIL_ARMOR: Final = r"(?>(?!-----(?:BEGIN|END) PGP).*+\n)*+"
_CLEAR_SIGNED: Final = re.compile(
    rf"^-----BEGIN PGP SIGNED MESSAGE----- *\n(?>Hash:.*\n)*+ *\n({_UNTIL_ARMOR})"
    rf"-----BEGIN PGP SIGNATURE----- *\n{_UNTIL_ARMOR}-----END PGP SIGNATURE-----",
    re.MULTILINE,
)
PGP_MESSAGE: Final = re.compile(
    rf"^-----BEGIN PGP MESSAGE----- *\n{_UNTIL_ARMOR}-----END PGP MESSAGE-----", re.MULTILINE
)

_MAX_CONVERTED_SIZE: Final = 2 * 2**20  # a larger text is kept as a file, and only its start is converted
_MAX_CONVERTED_TAGS: Final = 60_000
_DATA_PICTURE: Final = re.compile(rb"(?<=[\"'])data:image/[\w.+-]{1,20};base64,([\w+/=\s]++)(?=[\"'])", re.IGNORECASE)
_MAX_PACKED_DEPTH: Final = 5  # of winmail.dat and signed content within each other
_TNEF_NAME: Final = "winmail.dat"
_SMIME_NAME: Final = "smime.p7m"
_UNKNOWN_TYPE: Final = "application/octet-stream"
_TNEF_NOTE: Final = (
    "winmail.dat is a file in Outlook's own format (TNEF), and the CRM could not read all of it. "
    "Open it with Outlook, or ask the sender to send the message as HTML."
)
_ORIGINAL: Final = "The original"
_SIGNED_NOTE: Final = "The message has a digital signature, which the CRM did not check."
_ENCRYPTED_NOTE: Final = "The message is encrypted. Open its file with a mail program that has the key."
_SIGNATURES: Final = frozenset({"application/pkcs7-signature", "application/x-pkcs7-signature"})
_DEFAULT_NAMES: Final = {
    "text/calendar": "invitation.ics",
    "application/pgp-signature": "signature.asc",
    "text/rfc822-headers": "headers.txt",
    "message/delivery-status": "delivery-status.txt",
    **dict.fromkeys(_SIGNATURES, "smime.p7s"),
}
_NOTES: Final = {"multipart/encrypted": [_ENCRYPTED_NOTE], "multipart/signed": [_SIGNED_NOTE]}


def without_pgp_signatures(text: str) -> str:
    return _CLEAR_SIGNED.sub(lambda found: re.sub(r"(?m)^- ", "", found[1]), text)


def is_signed(data: bytes) -> bool:
    return _SIGNED_DATA in data[:20]


def is_encrypted(data: bytes) -> bool:
    return any(each in data[:20] for each in _ENVELOPED_DATA)


def signed_content(data: bytes, budget: Budget) -> bytes:
    """The message in SignedData, which can come in many pieces. Raises ValueError."""
    elements = _elements(data, budget)
    if is_signed(data) and (_IDENTIFIER, _DATA) in elements and next(elements, None) == (_CONTENT, b""):
        pieces = takewhile(lambda each: each[0] & ~_CONSTRUCTED == _OCTETS, elements)
        if content := b"".join(value for _, value in pieces):
            return content
    raise ValueError("no signed content")


def _elements(data: bytes, budget: Budget) -> Iterator[tuple[int, bytes]]:
    """The tags and values of BER in their order. A constructed element has no value: its members follow it."""
    at = 0
    while True:
        budget.spend("fields")
        tag, length = data[at : at + 2]  # raises at the end, which is never the end of the content
        at += 2
        if length >= 0x80:
            length, at = int.from_bytes(data[at : at + length - 0x80]), at + length - 0x80
        length = 0 if tag & _CONSTRUCTED else length
        yield tag, data[at : at + length]
        at += length


@dataclass(frozen=True, slots=True)
class IncomingFile:
    name: str
    media_type: str
    data: bytes = field(repr=False)


@dataclass(slots=True)
class MailContent:
    """The texts and files that are collected from the parts of a message.

    ``notes`` says what an employee should know about the files. ``copies`` are texts that usually repeat ``texts``.
    ``html`` holds the texts as HTML, not cleaned, and ``has_html`` says that the sender wrote one of them as HTML.
    ``pictures`` holds the data of the parts to which the HTML can refer, by Content-ID in lower case.
    """

    texts: list[str] = field(default_factory=list)
    files: list[IncomingFile] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    copies: list[str] = field(default_factory=list)
    html: list[str] = field(default_factory=list)
    has_html: bool = False
    pictures: dict[str, bytes] = field(default_factory=dict)

    @property
    def text(self) -> str:
        known = _words(" ".join(self.texts)) if self.copies else set()
        if any(html_text.STRUCK in each and known <= _words(f"{each} {_unmarked(each)}") for each in self.copies):
            return "\n\n".join(self.copies)
        return "\n\n".join(self.texts + [each for each in self.copies if not known or _words(each) - known])

    def add(self, other: MailContent) -> None:
        self.texts += other.texts
        self.files += other.files
        self.notes += other.notes
        self.copies += other.copies
        self.html += other.html
        self.has_html |= other.has_html
        self.pictures |= other.pictures


def content_of(part: MimePart, budget: Budget, level: int = 0, *, to_show: bool = False) -> MailContent:
    """The text and the files of a part. ``level``: the number of packed files around it.

    ``to_show``: do not decode the files that can hold no text, picture or message.
    """
    if not part.is_multipart():
        if to_show and not _can_be_shown(part):
            return MailContent()
        if part.decoded is None:
            name = f"{_name_of(part)[:150] or 'message'}.encoded.txt"
            note = f"A part could not be read: its encoding is unknown or damaged. It is in the file {name}."
            return (
                MailContent(files=[IncomingFile(name, "text/plain", part.source)], notes=[note])
                if part.source
                else MailContent()
            )
        if _is_text(part):
            return _text_of(part, budget, level)
        content = _file_of(part, budget, level)
        if content_id := part.header("content-id").strip("<> ").lower():
            content.pictures[content_id] = part.content
        return content
    found = [content_of(child, budget, level, to_show=to_show) for child in part.children]
    if part.media_type == "multipart/alternative":
        _keep_one_text(found)
    content = MailContent(notes=[*_NOTES.get(part.media_type, ())])
    for each in found:
        content.add(each)
    return content


def unflow(text: str, *, delete_space: bool) -> str:
    """Join the lines of each paragraph of format=flowed (RFC 3676)."""
    paragraphs: list[tuple[int, list[str]]] = []
    continued = False
    for line in text.split("\n"):
        depth = len(line) - len(line.lstrip(">"))
        words = line[depth:].removeprefix(" ")
        if not continued or paragraphs[-1][0] != depth or words == "-- ":
            paragraphs.append((depth, []))
        continued = words.endswith(" ") and words != "-- "
        paragraphs[-1][1].append(words[:-1] if continued and delete_space else words)
    return "\n".join((">" * depth + " " if depth else "") + "".join(words) for depth, words in paragraphs)


def _words(text: str) -> set[str]:
    return set(re.findall(r"\w+", re.sub(r"<[^<> ]*>", "", text)))


def _unmarked(text: str) -> str:
    return text.replace(html_text.STRUCK, "").replace("]", "")


def _keep_one_text(alternatives: list[MailContent]) -> None:
    """Keep the last HTML and the first text, which is the plain one.

    The text of the HTML is kept instead if it has struck words, or if the plain one is only a short pointer to it.
    """
    with_text = [each for each in alternatives if each.texts]
    if len(with_text) > 1 and len(with_text[0].text) < 200 and "html" in with_text[0].text.lower():
        with_text.sort(key=lambda each: -len(each.text))
    with_text.sort(key=lambda each: not (each.has_html and html_text.STRUCK in each.text))
    for each in alternatives:  # HTML with only a picture from the internet would give an empty frame
        each.has_html &= bool(each.texts or not with_text or "cid:" in "".join(each.html).lower())
    shown = [each for each in alternatives if each.has_html][-1:] or with_text[:1]
    for each in alternatives:
        if not shown or each is not shown[0]:
            each.html.clear()
    for each in with_text[1:]:
        each.texts.clear()
        each.notes = [note for note in each.notes if _ORIGINAL not in note]


def _name_of(part: MimePart) -> str:
    return part.parameter("filename", "content-disposition") or part.parameter("name")


def _is_text(part: MimePart) -> bool:
    """Whether the part is the sender's text. That includes a multipart whose boundary is missing."""
    if part.depth and (_name_of(part) or part.get_content_disposition() == "attachment"):
        return False
    if part.media_type in ("text/plain", "text/html"):
        return part.get_content_disposition() != "attachment"
    return part.media_type.startswith("multipart/")


def _can_be_shown(part: MimePart) -> bool:
    """Whether the part can be a text, a picture of the HTML or a message, or can have one packed in it."""
    media_type = part.media_type
    return (
        _is_text(part)
        or (bool(part.header("content-id")) and media_type.startswith(("image/", _UNKNOWN_TYPE)))
        or media_type.startswith(("message/", "multipart/"))
        or media_type.endswith(("ms-tnef", "pkcs7-mime"))
        or _name_of(part).lower().endswith((".eml", _TNEF_NAME, _SMIME_NAME))
    )


def _text_of(part: MimePart, budget: Budget, level: int) -> MailContent:
    content, is_html = MailContent(), part.media_type == "text/html"

    def take_file(found: re.Match[bytes]) -> bytes:
        budget.spend("parts")
        try:
            file = IncomingFile(charsets.header_text(found[1].decode("latin-1"), label), "", mime.uudecode(found[2]))
        except ValueError:
            return found[0]
        content.add(_opened(file, budget, level))
        return b""

    def take_picture(found: re.Match[bytes]) -> bytes:
        """A picture within the HTML does not count for the size of the text."""
        content_id = hashlib.sha256(found[1]).hexdigest()[:16]
        with suppress(ValueError):
            content.pictures[content_id] = mime.decode_transfer(found[1], "base64")
        return f"cid:{content_id}".encode()

    html = ""
    label = part.parameter("charset") or (charsets.of_html(part.content) if is_html else "")
    if is_html:
        data = _DATA_PICTURE.sub(take_picture, part.content)
        limit = _converted_size(data, budget)
        html = _decoded(IncomingFile("message.html", "text/html", part.content), label, content, data, limit)
        text = charsets.clean(html_text.to_text(html))
        content.has_html = len(data) <= limit and bool(text.strip() or "<img" in html.lower())
    else:
        data = mime.UUENCODED_FILE.sub(take_file, part.content)
        text = _decoded(
            IncomingFile("original-text.txt", "text/plain", data), label, content, data, _MAX_CONVERTED_SIZE
        )
        if part.parameter("format").lower() == "flowed":
            text = unflow(text, delete_space=part.parameter("delsp").lower() == "yes")
    if (text := _without_pgp(text, content)).strip():
        content.texts.append(text.lstrip("\n").rstrip())
    content.html += [html] if content.has_html else [f"<pre>{escape(each)}</pre>" for each in content.texts]
    return content


def _converted_size(html: bytes, budget: Budget) -> int:
    """How many bytes of the HTML are converted. Each tag costs time."""
    start = html[:_MAX_CONVERTED_SIZE]
    *tags, rest = start.split(b"<", _MAX_CONVERTED_TAGS)
    budget.spend("HTML tags", len(tags))
    return len(start) - len(rest) - 1 if len(tags) == _MAX_CONVERTED_TAGS else _MAX_CONVERTED_SIZE


def _decoded(source: IncomingFile, label: str, content: MailContent, data: bytes, limit: int) -> str:
    """The text of ``data``, up to ``limit``. If it may differ from ``source``, ``content`` gets that and a note."""
    text, is_guess = charsets.read(data[:limit], label)
    if len(data) > limit:
        note = "The text is very long. All of it"
    elif text.count("\ufffd") > data.count("\ufffd".encode()):
        note = f"Some characters could not be read and are shown as \ufffd. {_ORIGINAL}"
    elif is_guess:
        note = f"The character set is missing, unknown or wrong, so letters may be wrong. {_ORIGINAL}"
    else:
        return charsets.clean(text)
    content.add(MailContent(files=[source], notes=[f"{note} is in the file {source.name}."]))
    return charsets.clean(text)


def _without_pgp(text: str, content: MailContent) -> str:
    if (unsigned := without_pgp_signatures(text)) != text:
        content.notes.append(_SIGNED_NOTE)
    if encrypted := "\n".join(PGP_MESSAGE.findall(unsigned)):
        content.add(
            MailContent(
                files=[IncomingFile("encrypted.asc", "text/plain", encrypted.encode())], notes=[_ENCRYPTED_NOTE]
            )
        )
    return PGP_MESSAGE.sub("", unsigned)


def _file_of(part: MimePart, budget: Budget, level: int) -> MailContent:
    data, name, media_type = part.content, _name_of(part), part.media_type
    if media_type in ("message/rfc822", "message/global"):
        name = name or charsets.header_text(mime.read_headers(data).header("subject"))[:150] or "message"
        name = name.replace("/", "-").replace("\\", "-").removesuffix(".eml") + ".eml"
    elif "enveloped" in part.parameter("smime-type").lower() and data and not is_signed(data):
        return MailContent(files=[IncomingFile(name or _SMIME_NAME, media_type, data)], notes=[_ENCRYPTED_NOTE])
    elif media_type.endswith("pkcs7-mime") and not (name and (part.depth or name.count(".") > 1)):
        name = _SMIME_NAME  # invoice.pdf.p7m is a file like any other
    return _opened(IncomingFile(name, media_type, data), budget, level)


def _opened(file: IncomingFile, budget: Budget, level: int) -> MailContent:
    """The file, or what is packed in it. One that cannot be unpacked stays as it is, with a note."""
    media_type = file.media_type.lower()
    if media_type == _UNKNOWN_TYPE or not mime.MEDIA_TYPE.fullmatch(media_type):
        media_type = mimetypes.guess_type(f"file.{file.name.rpartition('.')[2]}")[0] or _UNKNOWN_TYPE
    file = IncomingFile(file.name or _default_name(media_type), media_type, file.data)
    if not file.data:
        return MailContent(notes=[f"The file {file.name[:200]} is empty."])
    if file.data.startswith(tnef.SIGNATURE) or media_type.endswith("ms-tnef") or file.name.lower() == _TNEF_NAME:
        file, unpack = IncomingFile(_TNEF_NAME, "application/vnd.ms-tnef", file.data), _from_tnef
    elif file.name.lower() == _SMIME_NAME or media_type == "multipart/signed":
        unpack = _from_smime
    else:
        return MailContent(files=[file])
    reason = f"it is packed more than {_MAX_PACKED_DEPTH} levels deep"
    try:
        if level < _MAX_PACKED_DEPTH:
            return unpack(file, budget, level + 1)
    except ValueError as error:
        reason = str(error) if isinstance(error, mime.TooComplex) else "its format is unknown or damaged"
    return MailContent(files=[file], notes=[f"The file {file.name[:200]} could not be read: {reason}."])


def _from_smime(file: IncomingFile, budget: Budget, level: int) -> MailContent:
    if is_encrypted(file.data):
        return MailContent(files=[file], notes=[_ENCRYPTED_NOTE])
    is_mime = file.media_type == "multipart/signed"  # as Outlook packs it in winmail.dat
    content = content_of(mime.read(file.data if is_mime else signed_content(file.data, budget), budget), budget, level)
    content.notes.append(_SIGNED_NOTE)
    return content


def _from_tnef(file: IncomingFile, budget: Budget, level: int) -> MailContent:
    unpacked = tnef.read(file.data, budget) if file.data.startswith(tnef.SIGNATURE) else tnef.Unpacked(is_whole=False)
    content = MailContent(copies=[unpacked.text] if unpacked.text else [])
    for name, media_type, data in unpacked.files:
        inner = _opened(IncomingFile(name, media_type, data), budget, level)
        if inner.copies:  # the text of an attached message is not the sender's
            inner.files.insert(0, IncomingFile(f"{name or 'message'}.txt", "text/plain", inner.text.encode()))
            inner.texts, inner.copies = [], []
        content.add(inner)
    if not unpacked.is_whole:
        content.add(MailContent(files=[file], notes=[_TNEF_NOTE]))
    return content


def _default_name(media_type: str) -> str:
    stem = "image" if media_type.startswith("image/") else "attachment"
    return _DEFAULT_NAMES.get(media_type) or stem + (mimetypes.guess_extension(media_type) or "")
