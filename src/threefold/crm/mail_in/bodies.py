"""Collects the text and the files of a message from its parts. Pure."""

from __future__ import annotations

import mimetypes
import re
from dataclasses import dataclass, field
from typing import Final

from threefold.crm.mail_in import charsets, html_text, mime
from threefold.crm.mail_in.mime import Part

_MAX_CONVERTED_SIZE: Final = 2 * 2**20  # a larger text is kept as a file, and only its start is converted
_TNEF_NAME: Final = "winmail.dat"
_TNEF_NOTE: Final = (
    "winmail.dat is a file in Outlook's own format (TNEF) and can contain attachments. "
    "Open it with Outlook, or ask the sender to send the message as HTML."
)
_ENCRYPTED_NOTE: Final = "The message is encrypted. Open its file with a mail program that has the key."
_SIGNATURES: Final = frozenset({"application/pkcs7-signature", "application/x-pkcs7-signature"})
_DEFAULT_NAMES: Final = {
    "text/calendar": "invitation.ics",
    "application/pgp-signature": "signature.asc",
    "message/delivery-status": "delivery-status.txt",
    **dict.fromkeys(_SIGNATURES, "smime.p7s"),
}
_META_CHARSET: Final = re.compile(rb"<meta[^<>]{0,200}charset=[\"']?([\w-]{1,40})", re.IGNORECASE)


@dataclass(frozen=True, slots=True)
class File:
    name: str
    media_type: str
    data: bytes = field(repr=False)


@dataclass(slots=True)
class Content:
    """``notes``: what an employee should know about the files."""

    texts: list[str] = field(default_factory=list)
    files: list[File] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)

    @property
    def text(self) -> str:
        return "\n\n".join(self.texts)

    def add(self, other: Content) -> None:
        self.texts += other.texts
        self.files += other.files
        self.notes += other.notes


def content_of(part: Part) -> Content:
    if not part.is_multipart():
        return _text_of(part) if _is_text(part) else _file_of(part)
    found = [content_of(child) for child in part.children]
    if part.media_type == "multipart/alternative":
        _keep_one_text(found)
    content = Content(notes=[_ENCRYPTED_NOTE] if part.media_type == "multipart/encrypted" else [])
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


def _keep_one_text(alternatives: list[Content]) -> None:
    """Keep the first text, which is the plain one, unless it is only a short pointer to the HTML."""
    with_text = [each for each in alternatives if each.texts]
    if len(with_text) > 1 and len(with_text[0].text) < 200 and "html" in with_text[0].text.lower():
        with_text.sort(key=lambda each: -len(each.text))
    for each in with_text[1:]:
        each.texts.clear()


def _name_of(part: Part) -> str:
    return part.parameter("filename", "content-disposition") or part.parameter("name")


def _is_text(part: Part) -> bool:
    """Whether the part is the sender's text. That includes a multipart whose boundary is missing."""
    if part.depth and (_name_of(part) or part.get_content_disposition() == "attachment"):
        return False
    if part.media_type in ("text/plain", "text/html"):
        return part.get_content_disposition() != "attachment"
    return part.media_type.startswith("multipart/")


def _text_of(part: Part) -> Content:
    data, label, is_html = part.content, part.parameter("charset"), part.media_type == "text/html"
    content = Content()
    if len(data) > _MAX_CONVERTED_SIZE:
        name = "message.html" if is_html else "original-text.txt"
        content.files.append(File(name, "text/html" if is_html else "text/plain", data))
        content.notes.append(f"The text is very long. All of it is in the file {name}.")
    if is_html and not label and (meta := _META_CHARSET.search(data, 0, 4096)):
        label = meta[1].decode()
    text = charsets.clean(charsets.decode(data[:_MAX_CONVERTED_SIZE], label))
    if is_html:
        text = charsets.clean(html_text.to_text(text))
    elif part.parameter("format").lower() == "flowed":
        text = unflow(text, delete_space=part.parameter("delsp").lower() == "yes")
    if text.strip():
        content.texts.append(text.lstrip("\n").rstrip())
    return content


def _file_of(part: Part) -> Content:
    data, name, media_type = part.content, _name_of(part), part.media_type
    notes = []
    if media_type in ("message/rfc822", "message/global"):
        name = name or charsets.header_text(mime.read_headers(data).header("subject"))[:150] or "message"
        name = name.replace("/", "-").replace("\\", "-").removesuffix(".eml") + ".eml"
    elif media_type.endswith("ms-tnef") or name.lower() == _TNEF_NAME:
        name, media_type = _TNEF_NAME, "application/vnd.ms-tnef"
        notes.append(_TNEF_NOTE)
    elif media_type.endswith("pkcs7-mime") and part.parameter("smime-type") != "signed-data":
        notes.append(_ENCRYPTED_NOTE)
    if media_type == "application/octet-stream":
        media_type = mimetypes.guess_type(f"file.{name.rpartition('.')[2]}")[0] or media_type
    name = name or _default_name(media_type)
    if not data:
        return Content(notes=[f"The file {name[:200]} is empty."])
    return Content(files=[File(name, media_type, data)], notes=notes)


def _default_name(media_type: str) -> str:
    stem = "image" if media_type.startswith("image/") else "attachment"
    return _DEFAULT_NAMES.get(media_type) or stem + (mimetypes.guess_extension(media_type) or "")
