"""Separates the new text of a reply from the earlier messages that it repeats. Pure.

Every line is in one of the two parts. In doubt a line stays in the new text: a forward is not split, and the quotations
between the answers of an inline reply stay where they are.
"""

from __future__ import annotations

import re
from typing import Final

_FORWARD_SUBJECT: Final = re.compile(r"(\[[^\]]*\]\s*)?(fwd?|wg|tr|rv|reenv)\s*:", re.IGNORECASE)
_REPLY_SUBJECT: Final = re.compile(r"(\[[^\]]*\]\s*)?(re|aw|antw|réf|rép|sv)\s*(\[\d+\])?:", re.IGNORECASE)
_FORWARD_LINE: Final = re.compile(
    r"[-> ]*+(begin forwarded message|forwarded message|(anfang der )?weitergeleiteten? nachricht"
    r"|(début du )?message (transféré|réexpédié)|(inicio del )?mensaje reenviado)[-: ]*$",
    re.IGNORECASE,
)
_ORIGINAL_LINE: Final = re.compile(
    r"-{2,}+ ?(original[ -]?(message|nachricht)|ursprüngliche nachricht|message d['\u2019]origine|message original"
    r"|mensaje original) ?-{2,}$",
    re.IGNORECASE,
)
_FROM_LINE: Final = re.compile(r"\*?(from|von|de)\s?:", re.IGNORECASE)
_DATE_LINE: Final = re.compile(r"\*?(sent|date|gesendet|datum|envoyé|enviado( el)?|fecha)\s?:", re.IGNORECASE)
_SUBJECT_LINE: Final = re.compile(r"\*?(subject|betreff|objet|asunto)\s?:", re.IGNORECASE)
_ATTRIBUTION: Final = re.compile(
    r"(?:(?:on|am|le|el)\s(?=.*\d)|(?=.*@)).*\b(?:wrote|schrieb|a\sécrit|escribió)\b.*:$", re.IGNORECASE
)
_ATTRIBUTION_START: Final = re.compile(r"(on|am|le|el)\s.*\d|.*> schrieb am ", re.IGNORECASE)
_ATTRIBUTION_END: Final = re.compile(r">\)? ?(wrote|a écrit|escribió)?\s?:$")  # wrapped before the end of an address
# Outlook does not mark quoted lines, so only the sender's own words show that there are answers among them.
_POINTS_BELOW: Final = re.compile(
    r"\b(below|inline|in red|unten|in rot|ci-dessous|en rouge|abajo|en rojo)\b", re.IGNORECASE
)
_MAX_MARKER_LENGTH: Final = 300
_MAX_CONTEXT_LINES: Final = 3  # a quotation of this size above an answer is its context


def split(text: str, subject: str, *, has_references: bool) -> tuple[str, str]:
    """The new text and the quoted text. ``has_references``: the message has In-Reply-To or References."""
    if _FORWARD_SUBJECT.match(subject) or not (has_references or _REPLY_SUBJECT.match(subject)):
        return text, ""
    lines = text.split("\n")
    marks = [line.strip()[:_MAX_MARKER_LENGTH] for line in lines]
    start, end = _unmarked_quote(marks) or _marked_quote(marks) or (0, 0)
    if start == end or any(_FORWARD_LINE.match(line) for line in marks[: start + 2]):
        return text, ""
    parts = ("\n".join(part).strip("\n").rstrip() for part in (lines[:start], lines[end:]))
    new = "\n\n".join(part for part in parts if part)
    return (new, "\n".join(lines[start:end]).strip()) if new else (text, "")


def _unmarked_quote(lines: list[str]) -> tuple[int, int] | None:
    """The range of an earlier message that follows its header lines, as Outlook writes it."""
    for number, line in enumerate(lines):
        if _ORIGINAL_LINE.match(line) or (_FROM_LINE.match(line) and _has_headers(lines[number + 1 : number + 12])):
            if any(_POINTS_BELOW.search(each) for each in lines[:number] if not each.startswith(">")):
                return 0, 0
            start = number
            while start and not lines[start - 1].strip("_-"):
                start -= 1
            return start, len(lines)
    return None


def _has_headers(lines: list[str]) -> bool:
    return any(map(_DATE_LINE.match, lines)) and any(map(_SUBJECT_LINE.match, lines))


def _marked_quote(lines: list[str]) -> tuple[int, int] | None:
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
    start = _attribution_above(lines, first)
    has_author = start < first or bool(_ATTRIBUTION.match(lines[first].lstrip("> ")))
    following = next((line for line in lines[end:] if line), "--")
    if following == "--":
        return start, end
    is_whole_message = has_author and first == quoted[0] and end - first > _MAX_CONTEXT_LINES
    return (start, end) if is_whole_message else None


def _attribution_above(lines: list[str], first: int) -> int:
    """The number of the line "On ... wrote:" above a quotation, or else ``first``. Gmail wraps that line."""
    end = first
    while end and not lines[end - 1]:
        end -= 1
    if end == first and _ATTRIBUTION_END.match(lines[first]):
        end += 1
    for start in range(end - 1, max(end - 4, -1), -1):
        if _ATTRIBUTION_START.match(lines[start]) and _ATTRIBUTION.match(" ".join(lines[start:end])):
            return start
    return end - 1 if end and _ATTRIBUTION.match(lines[end - 1]) else first
