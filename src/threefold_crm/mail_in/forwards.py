"""Takes a forward apart: into the original message, and what the forwarding employee has added. Pure.

The original is an attached message, or the text below header lines ("From: ..."). The customer sees only the original,
so in doubt a text or a file counts as the employee's.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import Final

from threefold_crm.mail_in import automatic_mail, mime, parser, quotes
from threefold_crm.mail_in.bodies import IncomingFile
from threefold_crm.mail_in.mime import Person
from threefold_crm.mail_in.parser import Mail, Remark

_FROM: Final = frozenset(
    {"from", "von", "de", "da", "van", "från", "fra", "od", "de la", "lähettäjä", "kimden", "feladó", "expéditeur"}
    | {
        "mittente",
        "nadawca",
        "от",
        "от кого",
        "від",
        "από",
        "发件人",
        "寄件者",
        "寄件人",
        "差出人",
        "送信者",
        "보낸 사람",
    }
)
_SUBJECT: Final = frozenset(
    {"subject", "betreff", "objet", "sujet", "asunto", "oggetto", "onderwerp", "ämne", "emne", "assunto", "aihe"}
    | {"temat", "předmět", "konu", "tárgy", "subiect", "тема", "θέμα", "主题", "主旨", "件名", "제목"}
)
_REPLY_TO: Final = frozenset({"reply-to", "antwort an", "répondre à", "responder a", "rispondi a", "antwoord aan"})
_QUOTE_MARK: Final = re.compile(r"^> ?")
_HAS_INSERTED_REMARKS: Final = re.compile(
    r"\b(inline|in red|in rot|en rouge|en rojo|in het rood|in rosso|em vermelho)\b", re.IGNORECASE
)
_ON_BEHALF: Final = re.compile(
    r"\b(on behalf of|im auftrag von|de la part de|pour le compte de|en nombre de|per conto di|em nome de|namens"
    r"|på (vegne a[fv]|uppdrag av)|w imieniu|от имени)\b",
    re.IGNORECASE,
)
_LIST_ADDRESS: Final = re.compile(r"-bounces(\+[^@]*)?@|@googlegroups\.com$")
_CONVERSATION: Final = re.compile(r"^forwarded conversation\n+subject: *(.*)", re.IGNORECASE | re.MULTILINE)
_NEUTRAL_SUBJECT: Final = "Your message"
_MESSAGE_TYPES: Final = ("message/rfc822", "message/global")
_MAX_REMARK_LENGTH: Final = parser.MAX_TEXT_LENGTH - 300  # its note begins with the name of the employee
_MAX_OWN_LINES: Final = 500  # the header lines start within these
_MAX_HEADER_LINES: Final = 40
_MAX_SIGNATURE_LINES: Final = 25
_MAX_DEPTH: Final = 3  # of forwards within each other


@dataclass(frozen=True, slots=True)
class Inline:
    """A message within a text. Its header lines begin at the line ``head``; its text is ``start`` to ``end``.

    Further messages follow from ``end`` to ``limit``, where the forwarder's own text continues.
    """

    author: Person
    subject: str
    head: int
    start: int
    end: int
    limit: int
    text: str


def originals(mail: Mail) -> list[Mail]:
    """The forwarded message, then the one that it forwards in turn, and so on. Empty if the original is unclear."""
    content = parser.content_of(mail.raw)
    lines = content.text.split("\n")
    if found := inline_in(lines, mail.subject, Person(mail.sender_name, mail.sender)):
        return _inline_originals(mail, lines, found, tuple(content.files))
    return [] if _announces_forward(lines) else _attached_originals(mail)


def has_message(mail: Mail) -> bool:
    """Whether a message has another one attached, or announces one in its text."""
    return bool(_messages(mail.files)) or _announces_forward(mail.text.split("\n"))


def quoted_authors(mail: Mail) -> list[str]:
    """Return the authors of the messages whose header lines are in the text, whatever the subject says.

    Without a line that announces it, a forward with a subject of its own looks like a reply.
    """
    lines = parser.content_of(mail.raw).text.split("\n")
    return [each.author.address for each in inline_in(lines, "Fwd:", Person(mail.sender_name, mail.sender))]


def authors(mail: Mail) -> set[str]:
    """The addresses in From of all messages within a forward, also an unclear one. An empty one means a name alone."""
    lines = [_bare(each) for each in parser.content_of(mail.raw).text.split("\n")]
    fields = filter(None, map(quotes.FIELD.match, lines))
    inline = {_person(each[2].removeprefix("| ")).address for each in fields if each[1].strip().lower() in _FROM}
    found = inline_in(lines, mail.subject, Person(mail.sender_name, mail.sender))
    attached = (parser.headers_of(mime.split(each.data)[0]).sender for each in _messages(mail.files))
    return {*inline, *(each.author.address for each in found), *attached}


def without_original(mail: Mail, customer: Person) -> Mail:
    """An employee's message as a message of the customer without text. All of it becomes the employee's remark."""
    text = "\n\n".join(filter(None, (mail.text, mail.quoted)))
    return replace(_by(mail, customer, "", text, mail.files), has_html=False)


def attached_in(files: Iterable[IncomingFile]) -> IncomingFile | None:
    """The attached message, if there is exactly one."""
    found = _messages(files)
    return found[0] if len(found) == 1 else None


def inline_in(lines: list[str], subject: str, forwarder: Person) -> list[Inline]:
    """The messages within a text, from the outermost one."""
    found: list[Inline] = []
    start, end = 0, len(lines)
    while len(found) < _MAX_DEPTH and (inline := _first(lines, start, end, subject, forwarder)):
        found.append(inline)
        start, end, subject, forwarder = inline.start, inline.limit, inline.subject, inline.author
    return found


def _announces_forward(lines: list[str]) -> bool:
    return any(quotes.FORWARD_LINE.match(_bare(each)) for each in lines[:_MAX_OWN_LINES])


def _messages(files: Iterable[IncomingFile]) -> list[IncomingFile]:
    return [each for each in files if each.media_type in _MESSAGE_TYPES or each.name.lower().endswith(".eml")]


def _inline_originals(
    mail: Mail, lines: list[str], inlines: list[Inline], files: tuple[IncomingFile, ...]
) -> list[Mail]:
    found = []
    for each in inlines:
        if _HAS_INSERTED_REMARKS.search("\n".join(lines[: each.head] + lines[each.limit :])):
            break
        remark = "\n\n".join("\n".join(part).strip("\n> ") for part in (lines[: each.head], lines[each.end :])).strip()
        header_lines = "\n".join(line.lstrip("> ") for line in lines[each.head : each.start]).strip()
        original = _by(mail, each.author, each.subject, remark, files)
        found.append(parser.with_text(original, each.text, header_lines, ()))
    return found


def _attached_originals(mail: Mail) -> list[Mail]:
    if (file := attached_in(mail.files)) is None:
        return []
    inner = parser.parse(file.data)
    if inner.finding is not None and not (inner.via and inner.finding.category is automatic_mail.Category.BULK):
        return []
    text = "\n\n".join(filter(None, (mail.text, mail.quoted)))
    others = tuple(each for each in mail.files if each is not file)
    is_list = inner.via is not None and inner.via.address == inner.sender
    author = _unless_list(Person(inner.sender_name, "" if is_list else inner.sender))
    original = _by(mail, author, inner.subject, text, others)
    return [
        replace(
            original,
            message_id=inner.message_id or mail.message_id,
            text=inner.text,
            quoted=inner.quoted,
            files=inner.files,
            notes=inner.notes,
            has_html=inner.has_html,
            addresses=tuple({*mail.addresses, *inner.addresses}),
        )
    ]


def _by(mail: Mail, author: Person, subject: str, remark: str, files: tuple[IncomingFile, ...]) -> Mail:
    """The forward as a message of its author, still without text. The employee's subject is never the customer's."""
    subject = " ".join(subject.split())
    while prefix := quotes.FORWARD_SUBJECT.match(subject):
        subject = subject[prefix.end() :]
    if not subject and mail.subject:
        remark = f"{remark}\n\nSubject of the forward: {mail.subject}".lstrip()
    own = parser.with_text(Mail(b""), remark, "", files, max_length=_MAX_REMARK_LENGTH)
    return Mail(
        mail.fingerprint,
        mail.raw,
        mail.message_id,
        sender=author.address,
        sender_name=author.name,
        subject=subject[: parser.MAX_LINE_LENGTH].strip() or _NEUTRAL_SUBJECT,
        notes=mail.notes,
        finding=mail.finding,
        has_html=mail.has_html,
        addresses=mail.addresses,
        remark=Remark(Person(mail.sender_name, mail.sender), own.text, own.files),
    )


def _first(lines: list[str], start: int, end: int, subject: str, forwarder: Person) -> Inline | None:
    """The first header lines in a range. They count below a line that announces a forward, or with such a subject."""
    bare = [_bare(line) for line in lines[start : min(end, start + _MAX_OWN_LINES + _MAX_HEADER_LINES)]]
    above = -1  # the last line with text
    for number, line in enumerate(bare[:_MAX_OWN_LINES]):
        if not line:
            continue
        marker = bare[above] if above >= 0 else ""
        is_announced = bool(quotes.FORWARD_LINE.match(marker))
        fields, count = _fields(bare[number : number + _MAX_HEADER_LINES])
        if _are_headers(fields, is_announced=is_announced):
            if not is_announced and not quotes.FORWARD_SUBJECT.match(subject):
                return None
            is_marked = is_announced or quotes.RULER.match(marker) or quotes.ORIGINAL_LINE.match(marker)
            depth = _depth(lines[start + number])
            first = start + number + count
            limit = _end_of_text(lines, first, end, depth, forwarder)
            last = _next_message(lines, first, limit, depth)
            text = "\n".join(_unquoted(each, depth).rstrip() for each in lines[first:last]).strip("\n")
            topic = next((value for label, value in fields.items() if label in _SUBJECT), "")
            if not topic and (heading := _CONVERSATION.search("\n".join(bare[:number]))):  # Gmail's "Forward all"
                topic = heading[1]
            return Inline(_author(fields), topic, start + (above if is_marked else number), first, last, limit, text)
        above = number
    return None


def _next_message(lines: list[str], start: int, end: int, depth: int) -> int:
    """The line at which a further message begins: a line that announces a forward, or dashes above header lines."""
    filled = [(number, bare) for number in range(start, end) if (bare := _bare(lines[number]))]
    for place, (number, line) in enumerate(filled):
        if _depth(lines[number]) > depth:
            continue
        if quotes.FORWARD_LINE.match(line) or line.lower() == "forwarded conversation":
            return number
        if quotes.RULER.match(line) or quotes.ORIGINAL_LINE.match(line):
            fields, _ = _fields([each for _, each in filled[place + 1 : place + _MAX_HEADER_LINES]])
            if len(fields) > 1 and _are_headers(fields, is_announced=True):
                return number
    return end


def _bare(line: str) -> str:
    return line[:1000].replace("\u200e", "").replace("\u200f", "").lstrip("> \t").strip()


def _depth(line: str) -> int:
    return line[: len(line) - len(line.lstrip("> "))].count(">")


def _unquoted(line: str, depth: int) -> str:
    for _ in range(min(depth, 10)):
        line = _QUOTE_MARK.sub("", line)
    return line


def _fields(lines: list[str]) -> tuple[dict[str, str], int]:
    """The values of the lines "Label: value" at the start by their labels, and the number of these lines."""
    fields: dict[str, str] = {}
    label, count = "", 0
    are_paragraphs = not any(lines[1:4:2])
    for number, line in enumerate(lines):
        if not line and are_paragraphs and _SUBJECT.isdisjoint(fields):
            continue
        following = lines[number + 1] if number + 1 < len(lines) else ""
        if (found := quotes.FIELD.match(line)) and found[1].strip().lower() not in fields:
            label = found[1].strip().lower()
            fields[label] = found[2].removeprefix("| ")  # Thunderbird writes a table
        elif label and line and _is_continued(fields[label], line, following):
            fields[label] += f" {line}"
        else:
            break
        count = number + 1
    return fields, count


def _is_continued(value: str, line: str, following: str) -> bool:
    """Whether the line is the rest of a long header line."""
    is_address = "@" in line and (value.endswith((",", ";", "<")) or line.endswith((">", ",", ";", "]")))
    return is_address or not value or (len(value) > 45 and (not following or bool(quotes.FIELD.match(following))))


def _are_headers(fields: dict[str, str], *, is_announced: bool) -> bool:
    """Decide whether lines of the form "label: value" are the headers of a forwarded message.

    ``is_announced`` says that a line before them marks a forward. In an unknown language, the first line must have the
    author's address.
    """
    labels, values = list(fields), list(fields.values())
    is_dated = any(map(quotes.DATE.search, values))
    if _FROM.isdisjoint(labels):
        return len(values) >= 4 and is_dated and "@" in values[0] and _SUBJECT.isdisjoint(labels[:1])
    if is_announced:
        return True
    is_first = labels[0] in _FROM or labels[0] in _SUBJECT or bool(quotes.DATE.search(values[0]))
    return is_first and len(values) >= 3 and (is_dated or not _SUBJECT.isdisjoint(labels))


def _author(fields: dict[str, str]) -> Person:
    """A contact form names the author in Reply-To."""
    author = _person(next((fields[each] for each in fields if each in _FROM), next(iter(fields.values()))))
    reply_to = mime.person_in_text(next((fields[each] for each in fields if each in _REPLY_TO), ""))
    return reply_to if reply_to.address and automatic_mail.is_no_reply(author.address) else author


def _person(line: str) -> Person:
    """The author in a line From. Outlook writes "LIST on behalf of AUTHOR"."""
    found = _ON_BEHALF.search(line)
    return _unless_list(mime.person_in_text(line[found.end() :].strip() if found else line))


def _unless_list(person: Person) -> Person:
    """The person without the address, if that is the address of a list."""
    return Person(person.name, "") if " via " in person.name or _LIST_ADDRESS.search(person.address) else person


def _begins_quotation(line: str) -> bool:
    field = quotes.FIELD.match(line)
    is_header = field is not None and field[1].strip().lower() in _FROM
    return is_header or line.startswith(">") or ("@" in line and line.endswith(":"))


def _end_of_text(lines: list[str], start: int, end: int, depth: int, forwarder: Person) -> int:
    """The line at which the forwarder's own text continues: after a quotation, or as the forwarder's signature."""
    if depth:
        return next((each for each in range(start, end) if lines[each].strip() and _depth(lines[each]) < depth), end)
    names = [each.lower() for each in forwarder if each]
    for number in range(end - 1, max(start, end - _MAX_SIGNATURE_LINES) - 1, -1):
        if lines[number].strip() == "--":
            below = [each.strip() for each in lines[number + 1 : end] if each.strip()]
            if any(map(_begins_quotation, below)):  # which can name the forwarder too
                below = [each for each in below[:1] if not _begins_quotation(each)]
            signature = " ".join(below).lower()
            words = re.findall(r"\w+", signature)
            if any(each in signature or words[:1] == each.split()[:1] for each in names):
                return number
    return end
