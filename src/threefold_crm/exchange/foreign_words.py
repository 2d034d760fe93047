"""Reads the words that other programs use for the values of imported records. Pure.

The words stand for deleted records, languages and currencies, for the stage of a deal and whether it is won or lost,
and for the status and the priority of a ticket.

For a deal, only a whole name is known, because one more word can reverse it: "Offer" is a proposal, and "Offer
declined" is lost. The import asks about every other word for a deal or a ticket (value_questions.py).
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Callable
from functools import cache, lru_cache
from typing import Final

from threefold_crm.exchange.column_words import folded, terms, words_of
from threefold_crm.exchange.consent_words import yes_no
from threefold_crm.exchange.value_counts import DATE, NOTHING
from threefold_crm.model import written_numbers
from threefold_crm.model.crm_errors import InvalidValue
from threefold_crm.model.record_types import PRIORITIES, QUERY_STATES, STAGES

_DATE: Final = re.compile(r"\d{1,4}[./-]\d{1,2}[./-]\d{2,4}.*")
_LOCALES: Final = ("pt", "nl", "it", "es", "fr", "de", "en")
_IS_COMPANY: Final = {"company": True, "person": False}
_TIME_OF_DAY: Final = re.compile(r"(?i),?[ T]\d{1,2}:\d{2}.*")

DEAL_TOPICS: Final = {"stage": "stage", "outcome": "outcome"}  # by the field of a column
CLOSED: Final = ("won", "lost")
_STAGE_LABELS: Final = {stage: stage.capitalize() for stage in STAGES}
DEAL_MEANINGS: Final = {
    "stage": _STAGE_LABELS,
    "outcome": {
        **{stage: _STAGE_LABELS[stage] for stage in CLOSED},
        "open": "Still open",
        "not_won": "Not won: open or lost",
        "not_lost": "Not lost: open or won",
        "closed": "Closed: won or lost",
        NOTHING: "Nothing: the stage decides",
        **_STAGE_LABELS,
    },
}
_WON: Final = "won|gewonnen|gagnee?|ganad[oa]|ganh[oa]|vint[oa]"
_LOST: Final = "lost|verloren|perdue?|perdid[oa]|pers[oa]"
_CLOSED: Final = "closed?|(?:ab)?geschlossen|(?:af)?gesloten|fermee?|cerrad[oa]|cierre|fechad[oa]|chius[oa]"
_BEFORE_RESULT: Final = f"(?:deal)?(?:(?:{_CLOSED})(?:and|und|et)?)?"
_NAMES: Final = {
    "won": f"{_BEFORE_RESULT}(?:{_WON}|conclue?|lograd[oa]|acquisita)",
    "lost": f"{_BEFORE_RESULT}(?:{_LOST}|losttocompetition|notwon|nichtgewonnen|disqualified|deleted|cancell?ed"
    "|abgesagt)",
    "negotiation": "(?:in|en)?(?:negotiat(?:ions?|ing)|verhandlung(?:en)?|negociation|negociacion|negociacao"
    "|negoziazione|onderhandeling|trattativa)(?:started|review|revision|uberarbeitung|uberprufung)?"
    "|contractsent|vertraggesendet|decisionmakerboughtin",
    "proposal": "(?:proposal|propose|proposition|proposta|propuesta|quote|offer|(?:preis|richt)?angebot|voorstel"
    "|vorschlag(?:en)?|presentation|prasentation|demo)(?:made|sent|scheduled|pricequote|gesendet|geplant)?"
    "|valueproposition|id(?:entify)?decisionmakers|perceptionanalysis|chiffrage|umsatzprognose",
    "qualified": "qualif(?:y|ied|iedtobuy|i[ck]ation|iziert|izierung|izieren|iee?|icato|icado)|calificad[oa]"
    "|calificacion|gekwalificeerd|kwalificatie|needs(?:analysis|defined)|bedarfs(?:analyse|erhebung)|discovery"
    "|contactmade|develop|entwickeln",
    "lead": "(?:new)?lead|leadin|prospect(?:ing|ion)?|appointmentscheduled|termingeplant|interessent"
    "|new|neu|nouveau|nuevo|nuovo|novo|nieuw",
}
_OPEN: Final = "open|offen|ouverte?|abiert[oa]|apert[oa]|abert[oa]|pending|inprogress|onhold"
RESULT_WORDS: Final = f"{_WON}|{_LOST}"
_STATE_CODES: Final = {"0": "open", "1": "won", "2": "lost"}  # of Dynamics
_POSITION: Final = re.compile(r"^\d{1,2}(?![\d%])|\(\d{1,3} ?%\)$")  # as in "3 - Proposal (60%)"
# The last word of a column of yes and no, with the meanings of yes and of no.
_FLAGS: Final = {_WON: ("won", "not_won"), _LOST: ("lost", "not_lost"), _CLOSED: ("closed", "open")}
_BEFORE_FLAG: Final = f"(?:hs|deal|opportunity|stage|ist?|esta?|e|and|und|et|y|{_CLOSED})*"
# The words from which an unknown name gets a suggestion. The first match counts.
_HINTS: Final = {
    "": r"\b(?:yet|be|noch|almost|nearly|awaiting|pending|back)\b",
    "lost": rf"\b(?:{_LOST}|declined|rejected|refused|abandoned"
    r"|dead|abgelehnt|unsuccessful|not (?:qualified|interested))\b",
    "won": rf"^(?:(?:contract|offer|quote|order|closed) )?(?:{_WON}|signed|accepted|paid|invoiced|sold|successful)\b",
}

TICKET_TOPICS: Final = {"status": "status", "reason": "status", "priority": "priority"}  # by the field of a column
TICKET_MEANINGS: Final = {
    "status": {
        **{state: state.capitalize() for state in QUERY_STATES},
        "waiting": "Waiting for the customer",
        "deleted": "Deleted: pass the ticket over",
        "nothing": "Closed if resolved, else open",
    },
    "priority": {**{name: name.capitalize() for name in PRIORITIES.values()}, "nothing": "No priority"},
}
_STATES: Final = {  # the first match counts; "waiting" means waiting for the customer
    "deleted": "^deleted|^spam|^geloscht",
    "open": "(?:un|not|non|nicht)(?:re|ge)?(?:sol|lost|answered|closed|done)|reopen|hold|third|onus$|forsupport|vendor"
    "|progress|escalated|working|research|bearbeitung|angehalten|encours"
    "|assigne|zugewiesen|asignad|toegewezen|atribuid|inarbeit|progreso|incorso|behandeling|andamento"
    "|^(?:open|active|aktiv|offen|ouvert|abierto|aberto|aperto)$",
    "closed": "closed|cancel|reject|declined|dupli|merged|geschlossen|storniert|ferme|^clos$|cerrad|fechad|gesloten"
    "|chius|abgebrochen|abgelehnt|annul|rejei?t|doublon|rechazad|respint|afgewezen",
    "waiting": "pending|waiting|wart|ausstehend|attente|pendiente|pendente|wacht|attesa|espera|aguard",
    "answered": "solved|answered|done|^complete|provided|gelost|erledigt|resolu|resuelt|resolvid|risolt"
    "|^(?:termine|hecho|fatto|gedaan|concluido)$",
    "new": "^(?:open)?(?:new|neu|nouveau|nuevo|nov[oa]|nieuw|nuovo)$",
}
_PRIORITIES: Final = {
    "urgent": "urgent|emergency|critical|(?:very|sehr|tres|muy|molto|zeer|muito)(?:h|alt)|highest|blocker"
    "|dringend|kritisch|^p1$",
    "high": "high|hoch|haute|elevee|alt[ao]|hoog|^p2$",
    "normal": "normal|medium|moderate|mittel|moyen|medi[ao]|midde|^p3$",
    "low": "low|niedrig|gering|basse|faible|baja|baixa|laag|bass[ao]|^p4$",
}
TICKET_CODES: Final = {  # programs count in different directions
    ("Freshdesk", "status"): {"2": "open", "3": "pending", "4": "resolved", "5": "closed"},
    ("Zendesk", "status"): {"0": "new", "1": "open", "2": "pending", "3": "solved", "4": "closed"},
    ("Freshdesk", "priority"): {"1": "low", "2": "normal", "3": "high", "4": "urgent"},
    ("Zendesk", "priority"): {"0": "normal", "1": "low", "2": "normal", "3": "high", "4": "urgent"},
    ("Odoo", "priority"): {"0": "low", "1": "normal", "2": "high", "3": "urgent"},
    ("SuiteCRM", "priority"): {"p1": "high", "p2": "normal", "p3": "low"},
    ("Threefold", "priority"): {"1": "urgent", "2": "high", "3": "normal", "4": "low"},
}


def _is_no(text: str) -> bool:
    return yes_no(text) is False


def mark_reader(target: str, name: str) -> Callable[[str], bool | str | None] | None:
    """The reader for a column that says what a row is; None for other fields. It gives None for an unknown word."""
    if target == "deleted" and folded(name) == "active":
        return lambda text: bool(text) and _is_no(text)
    if target == "deleted":
        return lambda text: is_deleted(text) or bool(_DATE.fullmatch(text)) or yes_no(text)
    if target == "is_company":
        return _is_company if "type" in terms(name) else lambda text: _is_company(text) or yes_no(text)
    if target == "outcome":
        return lambda text: known_deal_meaning(target, name, text) or None
    return None


def is_deleted(text: str) -> bool:
    return terms(text) == {"deleted"}


def _is_company(text: str) -> bool | None:
    return _IS_COMPANY.get("company" if folded(text) == "business" else " ".join(terms(text)))


def without_time(text: str) -> str:
    return _TIME_OF_DAY.sub("", text)


@lru_cache(maxsize=256)
def language(text: str) -> str:
    """The code for the name of a language. Any other text stays as it is."""
    return text if len(text) < 4 else _languages().get(folded(re.split(r" ?[(/-]", text)[0]), text)


@cache
def _languages() -> dict[str, str]:
    from babel import Locale  # noqa: PLC0415 - slow to import

    names = [item for each in _LOCALES for item in Locale(each).languages.items()]
    return {folded(name): code for code, name in names if len(code) == 2 and len(name) > 3}


@lru_cache(maxsize=256)
def currency(text: str) -> str:
    """The code for a currency's sign or name, or for "USD - U.S. Dollar". Any other text stays as it is."""
    text = unicodedata.normalize("NFKC", text)  # full-width letters
    if re.fullmatch(r"[A-Za-z]{3}|[A-Z]{3} .*", text):
        return text[:3]
    if signed := currencies_in(f" {text}"):
        return signed[0]
    return _currencies().get(folded(text).removesuffix("s"), text)


@lru_cache(maxsize=16)
def currencies_in(name: str) -> tuple[str, ...]:
    """The currencies that the end of a column name can mean, as in "Price (EUR)"; the most common one first."""
    found = re.search(r"[ _(\[]([A-Z]{3}|[€$£¥])[)\]]?$", name)
    try:
        return written_numbers.read_amount(f"1 {found[1]}").currencies if found else ()
    except InvalidValue:
        return ()


@cache
def _currencies() -> dict[str, str]:
    from babel import Locale  # noqa: PLC0415 - slow to import

    names = [item for each in _LOCALES for item in Locale(each).currencies.items()]
    return {folded(name).removesuffix("s"): code for code, name in names}


@lru_cache(maxsize=1024)
def known_deal_meaning(field: str, name: str, value: str) -> str:
    """Return the meaning of a value in the column ``name``, if it has only one; otherwise an empty text."""
    if field == "stage":
        return _stage(value)
    if is_lost_reason(name):
        return NOTHING if yes_no(value) is False else "lost"
    if "statecode" in folded(name) and value in _STATE_CODES:
        return _STATE_CODES[value]
    answer = True if value == DATE else yes_no(value)
    if answer is not None and (meanings := flag_meanings(name)):
        return meanings[0] if answer else meanings[1]
    return "open" if re.fullmatch(_OPEN, folded(value)) else _stage(value)


def _stage(value: str) -> str:
    if re.fullmatch(r"\dclose", folded(value)):  # the last open phase of Dynamics
        return "negotiation"
    if "?" in value:
        return ""
    word = folded(_POSITION.sub("", value))
    return next((stage for stage, names in _NAMES.items() if re.fullmatch(names, word)), "")


def likely_deal_meaning(value: str) -> str:
    """Suggest a meaning for an unknown name, for the user to confirm; empty if there is no suggestion."""
    words = " ".join(words_of(value))
    return next((stage for stage, pattern in _HINTS.items() if re.search(pattern, words)), "")


def flag_meanings(name: str) -> tuple[str, str] | None:
    """Return what yes and no mean in a column such as "Is Closed Won"; None for a column of another kind."""
    return next(
        (each for word, each in _FLAGS.items() if re.fullmatch(f"{_BEFORE_FLAG}(?:{word})", folded(name))), None
    )


def is_lost_reason(name: str) -> bool:
    """Whether any text in the column means "lost". Odoo has such a column, and keeps the stage of a lost deal."""
    return {"reason", "lost"} <= terms(name)


def result_dated_by(name: str) -> str:
    """Return "won" for a column such as "Won time", and "lost" for "Lost time"; otherwise an empty text."""
    for result, words in zip(CLOSED, (_WON, _LOST), strict=True):
        if re.fullmatch(f"(?:deal|date|closed)*(?:{words})(?:time|date|at|on|am)?", folded(name)):
            return result
    return ""


@lru_cache(maxsize=256)
def ticket_suggestion(topic: str, text: str, source: str) -> str:
    """Return the meaning of a status or priority in the export of the program ``source``; empty if it is unknown."""
    word = TICKET_CODES.get((source, topic), {}).get(text.lower()) or folded(text)
    patterns = _STATES if topic == "status" else _PRIORITIES
    return next((meaning for meaning, pattern in patterns.items() if re.search(pattern, word)), "")
