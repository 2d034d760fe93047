"""Reads the words of other programs for the stage of a deal, and for whether it is won or lost.

Only a whole name is known, because one more word can reverse it: "Offer" is a proposal, and "Offer declined" is lost.
The import asks about every other name (value_questions.py). Pure.
"""

from __future__ import annotations

import re
from functools import lru_cache
from typing import Final

from threefold_crm.exchange.column_words import folded, terms, words_of
from threefold_crm.exchange.consent_words import yes_no
from threefold_crm.exchange.value_counts import DATE, NOTHING
from threefold_crm.model.record_types import STAGES

TOPICS: Final = {"stage": "stage", "outcome": "outcome"}  # by the field of a column
CLOSED: Final = ("won", "lost")
_STAGE_LABELS: Final = {stage: stage.capitalize() for stage in STAGES}
MEANINGS: Final = {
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


@lru_cache(maxsize=1024)
def known(field: str, name: str, value: str) -> str:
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


def likely(value: str) -> str:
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
