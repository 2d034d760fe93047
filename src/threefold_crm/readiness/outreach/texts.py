"""The texts of a message: which script goes with which language, and the text for one customer. Pure."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, tzinfo
from typing import Any, Final

from threefold_crm.model.customer_words import CustomerWords
from threefold_crm.readiness.plan import placeholders

MAX_SUBJECT: Final = 200
MAX_BODY: Final = 10_000
_NOT_TEXT: Final = re.compile(r"[\x00-\x08\x0b\x0c\x0e-\x1f\ud800-\udfff]")
_TITLES: Final = frozenset({"dr", "prof", "mr", "mrs", "ms", "herr", "frau"})

Script = Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class Text:
    """The subject and the body of a message in one language, with their placeholders.

    ``source`` names the script and its version. It is empty for a text that was written for this message.
    """

    language: str
    subject: str
    body: str
    source: str = ""

    def filled(self, values: Mapping[str, object]) -> tuple[str, str]:
        return " ".join(placeholders.fill(self.subject, values).split()), placeholders.fill(self.body, values)

    def uses(self, placeholder: str) -> bool:
        return f"{{{placeholder}}}" in self.subject + self.body


def for_everybody(text: Text, shared: Mapping[str, str], words: CustomerWords) -> str:
    """Turn a whole notice into a text for the status page. ``shared`` has the values that all customers get.

    The customer's name becomes a general word, and any other detail of a customer becomes an ellipsis.
    """
    values = dict.fromkeys(placeholders.PLACEHOLDERS, "…")
    values |= dict.fromkeys(("name", "first_name"), words.text("customer"))
    return "\n\n".join(text.filled({**values, **shared})).strip()


def all_clear(words: CustomerWords) -> Text:
    """Return the ready text with which an emergency desk says that the service is back."""
    return Text(
        language_of(words.text("language")), words.text("all_clear_subject"), words.text("all_clear"), "All-clear"
    )


def of_script(script: Script) -> Text:
    source = f"{script['title']}, version {script['version']}"
    return Text(language_of(script["language"]), script["subject"], script["body"], source)


def language_of(written: str) -> str:
    """The language without its region: "de" for "de-AT" and "DE_de"."""
    return re.split("[-_]", written.strip().lower())[0]


def for_language(texts: Sequence[Text], language: str) -> Text:
    """The text in the customer's language, else the first one."""
    return next((each for each in texts if each.language == language_of(language)), texts[0])


def by_language(scripts: Sequence[Script]) -> dict[str, list[Script]]:
    grouped: dict[str, list[Script]] = {}
    for script in scripts:
        grouped.setdefault(language_of(script["language"]), []).append(script)
    return grouped


def translation(chosen: Script, scripts: Sequence[Script], language: str) -> Script | None:
    """The script that probably translates ``chosen``: it has the same title, or both languages have only one."""
    grouped = by_language(scripts)
    others = grouped.get(language, [])
    if same := [each for each in others if each["title"].casefold() == chosen["title"].casefold()]:
        return same[0]
    return others[0] if len(others) == len(grouped[language_of(chosen["language"])]) == 1 else None


def problems(subject: str, body: str) -> dict[str, str]:
    """What is wrong with a written text, by field."""
    found = {"subject": _problem(subject, MAX_SUBJECT), "body": _problem(body, MAX_BODY)}
    return {name: problem for name, problem in found.items() if problem}


def _problem(text: str, maximum: int) -> str:
    if not text.strip():
        return "is required"
    if len(text) > maximum:
        return f"has {len(text):,} characters; at most {maximum:,} are possible"
    return "contains a control character" if _NOT_TEXT.search(text) else placeholders.problem(text)


def first_name(full_name: str) -> str:
    """Returns "Maria" for "Dr. Maria Keller" and "Keller, Maria"."""
    last, comma, first = full_name.partition(",")
    words = (first if comma and len(last.split()) == 1 else last).split()
    return next((word for word in words if not is_title(word)), full_name)


def is_title(word: str) -> bool:
    return word.rstrip(".").lower() in _TITLES


def time_text(at: datetime, zone: tzinfo) -> str:
    """A time that readers of any language understand: ``2026-12-24 14:30 CET``."""
    return f"{at.astimezone(zone):%Y-%m-%d %H:%M %Z}"
