"""Suggests the status and the priority that a word of another help desk means.

The import asks about every other word (value_questions.py). Pure.
"""

from __future__ import annotations

import re
from functools import lru_cache
from typing import Final

from threefold_crm.exchange.column_words import folded
from threefold_crm.model.record_types import PRIORITIES, QUERY_STATES

TOPICS: Final = {"status": "status", "reason": "status", "priority": "priority"}  # by the field of a column
MEANINGS: Final = {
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
CODES: Final = {  # programs count in different directions
    ("Freshdesk", "status"): {"2": "open", "3": "pending", "4": "resolved", "5": "closed"},
    ("Zendesk", "status"): {"0": "new", "1": "open", "2": "pending", "3": "solved", "4": "closed"},
    ("Freshdesk", "priority"): {"1": "low", "2": "normal", "3": "high", "4": "urgent"},
    ("Zendesk", "priority"): {"0": "normal", "1": "low", "2": "normal", "3": "high", "4": "urgent"},
    ("Odoo", "priority"): {"0": "low", "1": "normal", "2": "high", "3": "urgent"},
    ("SuiteCRM", "priority"): {"p1": "high", "p2": "normal", "p3": "low"},
    ("Threefold", "priority"): {"1": "urgent", "2": "high", "3": "normal", "4": "low"},
}


@lru_cache(maxsize=256)
def suggestion(topic: str, text: str, source: str) -> str:
    """Return the meaning of a status or priority in the export of the program ``source``; empty if it is unknown."""
    word = CODES.get((source, topic), {}).get(text.lower()) or folded(text)
    patterns = _STATES if topic == "status" else _PRIORITIES
    return next((meaning for meaning, pattern in patterns.items() if re.search(pattern, word)), "")
