"""Suggests what a column's name and its values say about consent. It decides nothing that is in doubt.

The words here have two uses. A stem such as "subscri" shows that a column may be about consent, so that the import asks
(value_questions.py). A phrase that consists only of known words, such as "Email Opt Out" or "Do not call", is *plain*:
the API reads it without a question. A further word can reverse or change a phrase, as in "Opt-out revoked" and "Pension
opt out", so such a phrase gets no suggestion. Pure.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from functools import lru_cache
from typing import Final

from threefold_crm.exchange.column_words import terms, words_of
from threefold_crm.model import written_values
from threefold_crm.model.crm_errors import InvalidValue
from threefold_crm.model.opt_outs import NO_ADVERTISING, NO_CALLS, NO_CONTACT


def _stems(pattern: str) -> re.Pattern[str]:
    """Compile a pattern that also matches a name without spaces, such as "hasoptedout"."""
    return re.compile(pattern.replace(" ", " ?"))


_OPT_OUT: Final = _stems(
    r"opt(?:ed|s)? out|unsub(?:scribed?)?|abgemeldet|abbestellt|desabonnee?|desinscri\w+|afgemeld|uitgeschreven"
    r"|disiscri\w+|dado de baja|optou por sair|sperre\b|verbot\b"
)
# These can also be about credit, deliveries or an account, or they leave open which contact is meant.
_BARRED: Final = _stems(
    r"(?:bl[ao]ck|deny|stop) list(?:ed)?|blocked|\w*sperr\w*|suppress\w*|\b(?:dn[cde]r?|c?tps|stop)\b|robinson"
    r"|(?:(?:reported|marked) (?:as )?)?\bspam(?: complaint| report|\b)"
    r"|bloctel|liste noire|lista neg?ra|bloque\w+|schwarzen? liste|widers?[pr]\w+|abmeld\w+|ausgetragen|withdrawn"
    r"|revoked|complain\w*|op?posi[tz]\w+|e[xs]clu[ds]\w+|\bbai?[jx]a\b|descadastr\w+|un(?:contactable|mailable)"
)
_CONSENT: Final = _stems(
    r"opt(?:ed)? in(?!g)|consen(?:so|t(?!i\b|ire)\w*)|subscribed?(?!r)|newsletters?|einwillig\w+|zustimmung"
    r"|subscription (?=status)|toestemming|zgoda|samty[ck]ke|abonn(?:ee?|iert|ent)\b|suscrit[oa]"
    r"|contactable|mailable|gdpr|dsgvo|rgpd"
)
_AGREED: Final = _stems(r"opt(?:ed)? in|(?<!un)subscribed")
_WISH: Final = _stems(r"\b(?:may|can|ok to|ok|darf|accepts?|acepta|aceita|wants?)\b|(?<!un)(?:er|ge)wunscht")
# These are refusals together with a channel or a consent. Elsewhere they are ordinary words.
_DENIAL: Final = _stems(
    r"\b(?:declined|refus\w+|denied|object\w+|abgelehnt|verweigert|unerwunscht|ohne|sans|without|out)\b|^bel me niet"
)
_NO_FLAG: Final = re.compile(r"(?:url|link|token|ip|\bid|count|rate|version)$|cookie|modif|changed|updated")
_CHANNELS: Final = frozenset({"email", "phone", "mobile", "call", "contact", "marketing"})
_PLAIN_TERMS: Final = _CHANNELS | {
    "not",
    "allow",
    "send",
    "bulk",
    "is",
    "address",
    "list",
    "status",
    "date",
    "person",
    "number",
}
_PLAIN_WORDS: Final = _stems(r"\b(?:hs|subscriber|all|from|on|reason|mode|grund|flag|check box|request(?:ed)?|y n)\b")
_CHANNEL_STEM: Final = re.compile(
    "envoy|an(?:ge)?ruf|mail|call|phon|conta[ct]t|kontakt|market|send|sms|text|advert|promo|werb|publici|^bel |subscri"
)
_UNUSED_CHANNEL: Final = re.compile("fax|postal")
_ENTRY_SEPARATOR: Final = re.compile("[,;|]|:::")
_MAX_ENTRY: Final = 40
_REFUSAL_STEMS: Final = (
    *(f"opt{tense}{gap}out" for tense in ("", "ed") for gap in ("", " ", "-", "_")),
    *("unsub", "abgemeld", "abbestell", "sabonn", "sinscri", "afgemeld", "uitgeschr", "disiscri", "sperr", "blackl"),
    *("black l", "blockl", "block l", "blocked", "suppress", "dnc", "dnd", "spam", "robinsonl", "widersp", "widerruf"),
    *("withdrawn", "revoked", "complain", "baja", "por sair", "verbot"),
)
# It matches from the n of "do not", "don't", "no", "never", "nicht", "kein" and "ne pas".
# One first letter makes a search fast.
_NEGATED_CHANNEL: Final = re.compile(
    r"n(?:(?<![a-z]n)o|ot|ever|(?<=don).?t|icht|e pas|(?<=kein)e?).?(?:mehr )?"
    r"(?:conta|kontak|call|anruf|appel|e?-?mail|market|werb)"
)


@dataclass(frozen=True, slots=True)
class ConsentPhrase:
    """What a name or a value says.

    ``refuses``: a yes to it is a refusal ("Opt out"); otherwise a yes is a consent ("Newsletter").
    ``opt_out``: the opt-out for the channel that it names; empty if it names none.
    ``has_stem``: it has a word for consent or refusal. Without one ("Bulk email"), only its values can show the topic.
    ``is_plain``: all its words are known. ``is_vague``: its word for a refusal has other meanings too ("Blocked").
    ``is_order``: it begins with "do not".
    """

    refuses: bool
    opt_out: str
    has_stem: bool
    is_plain: bool
    is_vague: bool
    is_order: bool


@lru_cache(maxsize=4096)
def phrase_of(text: str) -> ConsentPhrase | None:
    """Read a column's name or one value. Returns None if it says nothing about contacting a person."""
    text = re.sub(
        r"(?i)\b(?:yes|oui|sim?|ja|tak) ?/ ?n\w+|\b[01]/[01]\b|__c$| \{\w+\}$", "", text
    )  # "Newsletter (oui/non)"
    words = " ".join(words_of(re.sub(r"^\w+(?: - |: |\.)(?=\w)", _without_record_type, text)))
    if _NO_FLAG.search(words) or _UNUSED_CHANNEL.search(words):
        return None
    rest, opts_out = _OPT_OUT.subn(" ", words)
    rest, barred = _BARRED.subn(" ", rest)
    rest, agrees = _CONSENT.subn(" ", rest)
    if agrees or _CHANNEL_STEM.search(words):
        rest, denied = _DENIAL.subn(" ", rest)
        barred += denied
    rest, wishes = _WISH.subn(" ", re.sub(r"\b(?:do ?not|can ?not|cant)", " not ", rest))
    known = terms(_PLAIN_WORDS.sub(" ", rest).strip())
    has_channel = bool(known & _CHANNELS)
    has_stem = bool(opts_out or barred or agrees or (wishes and _CHANNEL_STEM.search(words)))
    if not (has_stem or has_channel or _CHANNEL_STEM.search(words)):
        return None
    refusals, is_negated = opts_out + barred, "not" in known
    is_reversed = refusals + is_negated > 1 or (refusals and (wishes or "allow" in known or _AGREED.search(words)))
    is_plain = known <= _PLAIN_TERMS and (has_stem or has_channel) and not is_reversed
    is_order = bool(re.match("do ?not|dont|nicht|ne pas", words))
    opt_out = _opt_out_for(known, words)
    # "No email" and "No consent" can say that something is missing, and "Do not mail" can mean letters.
    may_be_absence = is_negated and not (is_order or known & {"allow", "send"} or opt_out == NO_ADVERTISING)
    has_two_channels = opt_out == NO_CALLS and "marketing" in known
    is_vague = (
        barred or may_be_absence or has_two_channels or re.fullmatch(r"do ?not ?(?:allow ?)?(?:bulk ?)?mails?", words)
    )
    return ConsentPhrase(bool(refusals or is_negated), opt_out, has_stem, is_plain, bool(is_vague), is_order)


def _without_record_type(prefix: re.Match[str]) -> str:
    """Pipedrive and Salesforce put the record type before a name, as in "Person - Marketing status"."""
    return "" if terms(prefix[0]) <= {"person", "contact", "lead"} else prefix[0]


def _opt_out_for(known: frozenset[str], words: str) -> str:
    if known & {"call", "phone", "mobile"}:
        return NO_CONTACT if known & {"email", "contact"} else NO_CALLS
    if known & {"marketing", "bulk"} or "newsletter" in words:
        return NO_ADVERTISING
    return NO_CONTACT if known & {"email", "contact"} else ""


def plain_opt_out(name: str) -> str:
    """Return the field for a name under which a yes is an opt-out beyond doubt; empty for any other name."""
    phrase = phrase_of(name)
    if phrase is None or not phrase.refuses or not phrase.is_plain or phrase.is_vague:
        return ""
    opt_out = phrase.opt_out or NO_CONTACT
    return "opt_out_note" if opt_out == NO_CONTACT and re.search("(?i)(?:reason|mode|grund)$", name) else opt_out


def entries_of(text: str) -> list[str]:
    """Split a list of tags. Any other short text is its own only entry."""
    return [each.strip() for each in _ENTRY_SEPARATOR.split(text[:300]) if len(each) <= _MAX_ENTRY and each.strip()]


def may_refuse(text: str) -> bool:
    """Whether a text has a word for a refusal. This is fast, and true for every value that `refusal_in` accepts."""
    text = text.lower()
    return any(stem in text for stem in _REFUSAL_STEMS) or _NEGATED_CHANNEL.search(text) is not None


def refusal_in(entry: str) -> ConsentPhrase | None:
    """Return the phrase of a value that is a refusal by itself, such as "do not call" or "opted out of SMS"."""
    phrase = phrase_of(entry) if may_refuse(entry) else None
    if phrase is None or not phrase.refuses:
        return None
    return phrase if phrase.is_plain or _OPT_OUT.match(" ".join(words_of(entry))) else None


def is_denial(entry: str) -> bool:
    """Whether a value is a refusal if its column is about contacting a person, such as "declined"."""
    return _DENIAL.fullmatch(" ".join(words_of(entry))) is not None


def is_consent(entry: str) -> bool:
    """Whether a value is a consent by itself, such as "subscribed" or "opted in"."""
    phrase = phrase_of(entry)
    return phrase is not None and phrase.has_stem and phrase.is_plain and not phrase.refuses


def allowed(text: str) -> bool | None:
    """Read "Allow" and "Do Not Allow", which mean the same under any column name. Returns None for other text."""
    words = terms(text)
    return "not" not in words if words - {"not"} in ({"allow"}, {"send"}) else None


@lru_cache(maxsize=256)
def yes_no(text: str) -> bool | None:
    try:
        return written_values.read_yes_no(text)
    except InvalidValue:
        return None


def is_answer(text: str) -> bool:
    """Whether a value is yes, no, "Allow" or "Do Not Allow"."""
    return len(text) <= _MAX_ENTRY and (yes_no(text) is not None or allowed(text) is not None)
