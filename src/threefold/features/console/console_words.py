"""The console's plain words for a reader who has never seen the glossary.

The console's own texts avoid Threefold's terms. The messages of the commands and of the judgement of health have some,
so each page explains those that it shows.
"""

from __future__ import annotations

import re
from typing import Final, NamedTuple

from threefold.health.status.status_lines import StatusLine
from threefold.protect.sites.switch_steps import StepKind


class Term(NamedTuple):
    """A technical term that the console explains.

    ``pattern`` finds it in a text, in Python and in words.js. ``common`` says that most administrators know it.
    """

    name: str
    pattern: str
    meaning: str
    common: bool = False


TERMS: Final = (
    Term("Agent", r"(?<!files )\bagents?\b", "Threefold's process at a site. It keeps the standby and switches sites."),
    Term("Beacon", "beacon", "A small report of its state, which a process writes to the stores every few seconds."),
    Term("Commit", r"\bcommit", "A save in the database. It is confirmed when the application gets its answer.", True),
    Term("Deficient", "deficient", "Something that the next disaster needs is missing, such as a standby."),
    Term("Degraded", "degraded", "The protection works, but has a fault that needs a repair.", True),
    Term("Deviation", "deviation", "A finding of a drill that needs attention, but does not fail it."),
    Term("Drill", "drill", "A test: a recovery into a separate copy, which is checked and deleted.", True),
    Term("Epoch", "epoch", "One run of copying. A new one begins after a restart, and locks out the earlier ones."),
    Term("Fail-over", r"fail.(over|back)|\bswitch", "A switch to the other site. A fail-back is the way back.", True),
    Term("Fence", r"\bfenc", "To lock the old site out of the stores, which then take no changes from it."),
    Term("Files agent", "files agent", "Threefold's process that copies the application's files to the stores."),
    Term("Guard", r"\bguard\b", "Threefold's process that lets users save while the stores cannot be reached."),
    Term("Log", r"\b(the|of) log\b|\bWAL\b", "PostgreSQL's record of each change. The stores keep a copy.", True),
    Term("Mass change", "mass change", "A change of unusually many rows, which may be a mistake.", True),
    Term("Monitor", r"\bmonitors?\b|sentinel", "A process that watches the database from another place."),
    Term("Position (LSN)", r"\bLSN\b|\b[0-9A-F]+/[0-9A-F]{4,8}\b", "A place in PostgreSQL's log, such as 0/3000148."),
    Term("Primary", r"\bprimary\b", "The PostgreSQL server that the application uses.", True),
    Term("Promotion", "promot", "The step that turns a standby into the database that the application uses."),
    Term(
        "Protection service",
        r"protection service|\bleader\b",
        "Threefold's process that copies each change to the stores.",
    ),
    Term("Quorum", r"quorum|\bvoting\b", "Two of the three stores. A voting store counts as one of them."),
    Term("Replication slot", r"\bslot\b", "Makes PostgreSQL keep its log on disk until Threefold has copied it."),
    Term("Restore point", "restore.point", "A moment that was given a name with pg_create_restore_point().", True),
    Term("RPO", r"\bRPO\b|max_lag", "How much saved work a disaster would lose. max_lag is its limit in the settings."),
    Term("RTO", r"\bRTO\b", "How long it takes after a disaster until users can save again."),
    Term("Scrub", "scrub", "Reads every copy in the stores, and repairs a damaged one from the others.", True),
    Term("Snapshot", "snapshot", "A full backup. A recovery restores one, and applies the later changes.", True),
    Term("Spool", "spool", "A file that holds changes on Threefold's own machine while the stores do not answer."),
    Term("Standby", "standby", "A running copy of the database at another site, which can take over.", True),
    Term("Store", r"\bstores?\b", "One of the three places that each keep a copy. Any two are enough.", True),
    Term("Timeline", "timeline", "PostgreSQL's number for a branch of its history. A recovery begins a new one."),
)
STEP_WORDS: Final = {
    StepKind.ORDERED: "the switch is ordered",
    StepKind.STOPPED: "the old site's PostgreSQL is shut down",
    StepKind.FENCED: "the old site is locked out of the stores",
    StepKind.PROMOTING: "the new site has all stored changes, and takes over",
    StepKind.SERVING: "the new site accepts writes",
    StepKind.PROTECTED: "the new site is protected, and has a snapshot",
    StepKind.ABANDONED: "the switch is abandoned",
}
_STORE_STATES: Final = {
    "voting": "takes writes",
    "not voting": "not in use",
    "behind": "catches up",
    "silent": "takes no writes",
    "no writes": "takes no writes",
    "lost": "has lost its data",
    "filling": "is being filled",
    "learner": "is being filled",
    "joining": "replaces a store",
}


def uncommon_terms(text: str) -> list[Term]:
    """Find the terms of a message that need an explanation right beside it."""
    return [each for each in TERMS if not each.common and re.search(each.pattern, text, re.IGNORECASE)]


def store_words(state: StatusLine) -> str:
    """Say the state of a store (`wording.store_state`) by what the store does."""
    return _STORE_STATES.get(state.lead, state.lead)
