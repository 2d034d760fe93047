"""Separates the new text of a reply from the earlier messages that it repeats. Pure.

An earlier message is recognised by what its first lines hold in any language: a date, the subject, and the person whom
the reply goes to. Every line is in one of the two parts. In doubt a line stays in the new text: a forward is not split,
and the quotations between the answers of an inline reply stay where they are.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from dataclasses import dataclass
from typing import Final

from threefold_crm.mail_in import mime

FORWARD_SUBJECT: Final = re.compile(
    r"(\[[^\]]*\]\s*)?(fwd?|wg|tr|rv|reenv|i|vl|vb|pd|enc|ilt|doorst|videresend|转发|轉寄|転送)\s*[:\uff1a]\s*",
    re.IGNORECASE,
)
_REPLY_SUBJECT: Final = re.compile(
    r"(\[[^\]]*\]\s*)?(re?|res|aw|antw|réf|rép|sv|odp|ynt|回复|答复|回覆)\s*(\[\d+\])?[:\uff1a]", re.IGNORECASE
)
_PREFIXES: Final = re.compile(r"^(?:\s*(?:\w{1,6}\s?[:\uff1a]|\[[^\]]*\]))+|\[[^\[\]]*\]")
FORWARD_LINE: Final = re.compile(
    r"[-> ]*+(begin forwarded message|forwarded message|(anfang der )?weitergeleiteten? nachricht"
    r"|(début du )?message (transféré|réexpédié)|(inicio del )?mensaje reenviado"
    r"|(inizio )?messaggio inoltrato|(begin )?doorgestuurd bericht|(início da )?mensagem (re)?encaminhada"
    r"|vidarebefordrat meddelande|videresendt (meddelelse|melding))[-: ]*$",
    re.IGNORECASE,
)
ORIGINAL_LINE: Final = re.compile(
    r"\*?-{2,}+ ?(original[ -]?(message|nachricht)|ursprüngliche nachricht|message d['\u2019]origine|message original"
    r"|mensaje original) ?-{2,}\*?$",
    re.IGNORECASE,
)
RULER: Final = re.compile(r"[-_=]{5,}$|-{2,}+[^-]{1,40}-{2,}$")
FIELD: Final = re.compile(r"\*?([^\W\d][^\d:\uff1a<>@,*\[]{0,20}+)\*?[:\uff1a](?!//)[*\s]*(.*)")
# With these labels, header lines need no further sign.
_LABELS: Final = (
    {"from", "von", "de"},
    {"sent", "date", "gesendet", "datum", "envoyé", "enviado", "enviado el", "fecha"},
    {"subject", "betreff", "objet", "asunto"},
)
DATE: Final = re.compile(r"(?<!\d)(?:(?:19|20|25)\d\d|\d\d?[./-]\d\d?[./-]\d\d)(?!\d)")
_TIME: Final = re.compile(r"(?<![\d.])\d\d?[:.h]\d\d(?!\d|\.\d{4})")
_WROTE: Final = re.compile(
    r"\b(?:wrote|writes|schrieb|a\sécrit|escribió|escreveu|ha scritto|schreef|geschreven|skrev|kirjoitti|napi?sa[lł]a?"
    r"|pisze|írta|написала?|пишет)\b|写道",
    re.IGNORECASE,
)
_MAILBOX: Final = re.compile(r"@[\w.-]++ ?[>)\]]")
_ATTRIBUTION_END: Final = re.compile(r">\)? ?[\w ]{0,30}\s?:$")  # wrapped before the end of an address
# Outlook does not mark quoted lines, so only the sender's own words show that there are answers among them.
_POINTS_BELOW: Final = re.compile(
    r"\b(below|inline|in red|unten|in rot|ci-dessous|en rouge|abajo|en rojo|hieronder|onderstaand\w*|rood|sotto"
    r"|in rosso|abaixo|em vermelho|nedan|nedenfor|alapuolella|poniżej|níže|alább|aşağ.da|ниже|нижче)\b"
    r"|下記|インライン|如下|见下|아래",
    re.IGNORECASE,
)
_COLONS: Final = (":", "\uff1a")
_MAX_MARKER_LENGTH: Final = 300
_MIN_WRAPPED_LENGTH: Final = 45
_MAX_HEADER_LINES: Final = 14
_MAX_NEW_LINES: Final = 2000  # an unmarked quotation starts within these
_MAX_CONTEXT_LINES: Final = 3  # a quotation of this size above an answer is its context


@dataclass(frozen=True, slots=True)
class _Reply:
    topic: str
    has_prefix: bool
    addresses: frozenset[str]
    names: frozenset[str]

    def goes_to(self, text: str) -> bool:
        return any(_untagged(each) in self.addresses for each in mime.addresses_in(text))


def is_reply_or_forward(subject: str) -> bool:
    return bool(_REPLY_SUBJECT.match(subject) or FORWARD_SUBJECT.match(subject))


def split(text: str, subject: str, *, has_references: bool, to: Collection[tuple[str, str]] = ()) -> tuple[str, str]:
    """The new text and the quoted text.

    ``has_references``: the message has In-Reply-To or References. ``to``: the names and addresses of its recipients.
    """
    lines = text.split("\n")
    start, end = quoted_range(lines, subject, has_references=has_references, to=to)
    if start == end:
        return text, ""
    parts = ("\n".join(part).strip("\n").rstrip() for part in (lines[:start], lines[end:]))
    return "\n\n".join(part for part in parts if part), "\n".join(lines[start:end]).strip()


def quoted_range(
    lines: list[str], subject: str, *, has_references: bool, to: Collection[tuple[str, str]]
) -> tuple[int, int]:
    """The first quoted line and the line after the last one; (0, 0) if all lines are new text."""
    has_prefix = bool(_REPLY_SUBJECT.match(subject))
    if FORWARD_SUBJECT.match(subject) or not (has_references or has_prefix):
        return 0, 0
    addresses = frozenset(_untagged(address) for _, address in to)
    reply = _Reply(_topic(subject), has_prefix, addresses, frozenset(name for name, _ in to if name))
    marks = [line.replace("\u200e", "").replace("\u200f", "").strip()[:_MAX_MARKER_LENGTH] for line in lines]
    start, end = _unmarked_quote(marks, reply) or _marked_quote(marks, reply) or (0, 0)
    if (
        start == end
        or any(FORWARD_LINE.match(line) for line in marks[: start + 2])
        or _is_foreign(marks[start:end], reply)
    ):
        return 0, 0
    return (start, end) if any(marks[:start] + marks[end:]) else (0, 0)


def forwarded_author(text: str) -> str:
    """The value of the first header line, if the text begins with such lines."""
    lines = [line.strip()[:_MAX_MARKER_LENGTH] for line in text[:5000].split("\n")]
    values = list(_fields([line for line in lines if line and not RULER.match(line)]).values())
    return values[0] if len(values) >= 3 and any(map(DATE.search, values)) else ""


def _untagged(address: str) -> str:
    return re.sub(r"\+[^@]*@", "@", address)


def _topic(subject: str) -> str:
    return " ".join(_PREFIXES.sub("", subject).lower().split())


def _fields(lines: list[str]) -> dict[str, str]:
    """The values of the lines "Label: value" at the start, by their labels. A long value can take more lines."""
    lines = lines[:_MAX_HEADER_LINES]
    if not any(lines[1:4:2]):  # each is a paragraph
        lines = lines[::2]
    fields: dict[str, str] = {}
    label = ""
    for line in lines:
        if (found := FIELD.match(line)) and found[1].strip().lower() not in fields:
            label = found[1].strip().lower()
            fields[label] = found[2]
        elif label and line and ("@" in line or not 0 < len(fields[label]) < _MIN_WRAPPED_LENGTH):
            fields[label] += f" {line}"
        else:
            break
    return fields


def _is_foreign(lines: list[str], reply: _Reply) -> bool:
    """Whether the header lines are those of a message that the recipients have not seen."""
    head = [bare for line in lines[: 2 * _MAX_HEADER_LINES] if (bare := line.lstrip("> ")) and not RULER.match(bare)]
    values = (_fields(head) or _fields(head[1:])).values()
    if len(values) < 3 or not reply.addresses or (reply.has_prefix and reply.topic in map(_topic, values)):
        return False
    return any("@" in each for each in values) and not any(
        reply.goes_to(each) or each in reply.names for each in values
    )


def _unmarked_quote(lines: list[str], reply: _Reply) -> tuple[int, int] | None:
    """The range of an earlier message that follows its header lines or its author, as Outlook and Yahoo write it."""
    above = -1  # the last line with text
    for number, line in enumerate(lines[:_MAX_NEW_LINES]):
        if not line:
            continue
        following, is_ruled = (
            lines[number : number + _MAX_HEADER_LINES],
            above >= 0 and bool(RULER.match(lines[above])),
        )
        if (
            ORIGINAL_LINE.match(line)
            or _are_headers(following, reply, is_ruled=is_ruled)
            or _is_author(following, reply)
        ):
            start = above if is_ruled else number
            own = [each for each in lines[:start] if each and not each.startswith(">")]
            continues = own and (own[-1].endswith(_COLONS) or (len(own) == 1 and own[0].endswith(",")))
            return (0, 0) if continues or any(map(_POINTS_BELOW.search, own)) else (start, len(lines))
        above = number
    return None


def _are_headers(lines: list[str], reply: _Reply, *, is_ruled: bool) -> bool:
    """Customers also list their data as "Label: value", so the values must show a message."""
    if not (values := list(_fields(lines).values())):
        return False
    labels = [found[1].strip().lower() for found in map(FIELD.match, lines) if found]
    if (
        labels[0] in _LABELS[0]
        and all(each.intersection(labels) for each in _LABELS)
        and _LABELS[0].isdisjoint(labels[1:4])
    ):
        return True
    dated = [_is_dated(each) for each in values]
    ours = [reply.goes_to(each) or each in reply.names for each in values]
    topics = [bool(reply.topic) and _topic(each) == reply.topic for each in values]
    if len(values) < 3:  # Yahoo can join the lines
        return ours[0] and dated[0] and values[0].count(": ") >= 3
    if ours[0]:
        return any(topics) or (any(dated) and (is_ruled or bool(_MAILBOX.search(values[0]))))
    if sum(dated) != 1 or dated.index(True) > 3 or (any(ours[:-3]) and not dated[0] and not topics[0]):
        return False  # the header lines can start further down
    if dated[0] or topics[0]:
        return any(ours) and (any(topics) or sum("@" in each for each in values) > 1)
    return len(values) > 3 and topics[-1] and (is_ruled or bool(_MAILBOX.search(values[0])))


def _is_dated(text: str) -> bool:
    return bool(DATE.search(text) and _TIME.search(text))


def _is_wrapped(line: str, following: str, reply: _Reply) -> bool:
    """Whether two lines can be one attribution."""
    is_complete = _is_dated(following) or (following.startswith(tuple(reply.names)) and "<" in following)
    return not is_complete and not line.endswith((*_COLONS, "--", ".", "!", "?"))


def _is_author(lines: list[str], reply: _Reply) -> bool:
    """Whether the first line, which can be wrapped, says that a recipient wrote the unmarked text below it."""
    if lines[0].startswith(">") or not _is_dated(lines[0]):
        return False
    count = 2 if lines[1:] and _is_wrapped(lines[0], lines[1], reply) else 1
    line, below = " ".join(lines[:count]), next((each for each in lines[count:] if each), ">")
    is_attribution = _is_attribution(line, reply) and bool(_MAILBOX.search(line) or line.startswith("--"))
    return is_attribution and not line.endswith(">") and not below.startswith(">") and reply.goes_to(line)


def _marked_quote(lines: list[str], reply: _Reply) -> tuple[int, int] | None:
    """The range of the last block of lines with ">", with the line that names their author."""
    quoted = [number for number, line in enumerate(lines) if line.startswith(">")]
    if not quoted:
        return None
    first, end = quoted[-1], quoted[-1] + 1
    for number in range(first, -1, -1):
        if lines[number].startswith(">"):
            first = number
        elif lines[number]:
            break
    start = _attribution_above(lines, first, reply)
    has_author = start < first or _is_attribution(lines[first].lstrip("> "), reply)
    above = next((line for line in reversed(lines[:first]) if line), "")
    if not has_author and above.endswith(_COLONS) and not _WROTE.search(above):
        return None  # the sender shows something
    following = next((line for line in lines[end:] if line), "--")
    if following == "--":
        return start, end
    is_whole_message = has_author and first == quoted[0] and end - first > _MAX_CONTEXT_LINES
    return (start, end) if is_whole_message else None


def _is_attribution(line: str, reply: _Reply) -> bool:
    has_date, has_mailbox = bool(DATE.search(line)), bool(_MAILBOX.search(line))
    if not line.endswith(_COLONS):
        return has_date and reply.goes_to(line) and line.endswith((">", "--"))
    has_name = any(name in line for name in reply.names) or reply.goes_to(line)
    if _WROTE.search(line):
        return has_date or has_name or "@" in line or bool(_TIME.search(line))
    return (has_mailbox and (has_date or has_name)) or (has_name and _is_dated(line))


def _attribution_above(lines: list[str], first: int, reply: _Reply) -> int:
    """The number of the line "On ... wrote:" above a quotation, or else ``first``. Gmail wraps that line."""
    end = first
    while end and not lines[end - 1]:
        end -= 1
    if end == first and _ATTRIBUTION_END.match(lines[first]):
        end += 1
    for start in range(end - 1, max(end - 4, -1), -1):
        line, joined = lines[start], " ".join(lines[start:end])
        if not line or (start < end - 1 and not _is_wrapped(line, lines[start + 1], reply)):
            break
        is_start = start == end - 1 or _MAILBOX.search(line) or _TIME.search(line) or line.endswith(("<", ","))
        if is_start and DATE.search(joined) and _is_attribution(joined, reply):
            return start
    return end - 1 if end and _is_attribution(lines[end - 1], reply) else first
