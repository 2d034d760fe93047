"""Says the cause of an event in the words of an administrator who is new to Threefold. Pure."""

from __future__ import annotations

import re
from dataclasses import replace
from typing import Final

from threefold.health.rules.causes import ERASED, Event
from threefold.kernel.output.finding import Origin, Phrase
from threefold.kernel.output.words import together

# Stored and published texts keep their terms, because other releases and the users' programs read them.
_PLAIN: Final = (
    (r"(?P<keep>(\S+) (does not answer|is unavailable)) \(\2 cannot be reached\)", r"\g<keep>"),
    (r"; Is the server running [^?]*\?", ""),
    (r"is not voting", "does not count for commits"),
    (r"^RPO > 0: ", ""),
    (r"the guard lets work go on(?= when)", "work goes on unprotected"),
    (r"no DRaaS server is connected", "Threefold is not connected"),
    (r"no DRaaS server has protected", "Threefold has not protected"),
    (r"commits wait until one runs", "commits wait until it runs"),
    (r"(the|a) DRaaS server", "Threefold"),
    (r"DRaaS server|(?<= )leader(?= )", "Threefold service"),
    (r"cannot be fenced", "cannot be locked out"),
    (r"begins a new epoch", "reconnects to the stores"),
    (r"the guard confirms commits", "commits do not wait for the stores"),
    (r"the guard lets work go on", "work goes on"),
    (r"no guard is connected", "the service that limits the wait is not connected"),
    (r"the guard(?![/\w-])", "the service that limits the wait"),
    (r"the WAL for replication slot \w+", "the changes that the stores lack"),
    (r"(?P<keep>\b(a|no|the|newest|last) )scrub\b", r"\g<keep>check of the stored data"),
    (r"replication slot threefold\w* keeps (.*?) of WAL", r"PostgreSQL keeps \1 of WAL for Threefold"),
    (r"durability is async", "the settings allow that"),
    (r"is (filling|being filled)", "is receiving its copy"),
)
_FAILED_STORE: Final = re.compile(r"([\w.-]+) (does not answer|takes no writes|is unavailable|is full)")
_OUTDATED: Final = re.compile(rf"`.*` on (?P<host>\S+) {Phrase.STARTED_BEFORE} (?P<changes>.*)")
_OF_WAITING: Final = re.compile(
    r"^(nobody can save(, and|:) )?(the database is not protected: |the protection is unknown: )?(commits wait: )?"
    r"(work goes on unprotected: |new files are not protected: )?"
    r"|(: commits wait (until|for \d)|, and commits wait until|\. A loss of the site).*"
)


def plain(text: str) -> str:
    """Replace the project's own terms in a finding's text. Commands stay as they are."""
    for term, words in _PLAIN:
        text = re.sub(term, words, text)
    return text


def what_happened(event: Event) -> str:
    """Say the cause in one clause. For an outage, leave out what it does to commits."""
    if not event.is_outage or event.cause.id == ERASED:
        return plain(event.cause.text)
    if event.origin is Origin.STORES:
        return _of_stores(event)
    if event.origin is Origin.DATABASE and (error := event.cause.text.partition("wait for the stores: ")[2]):
        return plain(f"Threefold cannot query PostgreSQL: {error}")
    return plain(_OF_WAITING.sub("", event.cause.text))


def with_one_restart(event: Event) -> Event:
    """Merge the findings about processes with outdated settings, if one restart ends them all."""
    if not event.consequences or len({each.remedy for each in event.findings}) > 1:
        return event
    found = [match for each in event.findings if (match := _OUTDATED.fullmatch(each.cause))]
    if len(found) < len(event.findings):
        return event
    changes = dict.fromkeys(name for each in found for name in each["changes"].split(", "))
    cause = f"Threefold on {found[0]['host']} {Phrase.STARTED_BEFORE} {', '.join(changes)}"
    return Event(replace(event.cause, cause=cause))


def _of_stores(event: Event) -> str:
    """Name the failed stores, if the findings do."""
    found = [
        match for each in event.findings if each.kind.startswith("store") for match in _FAILED_STORE.findall(each.text)
    ]
    names = sorted({name for name, _ in found})
    full = sorted({name for name, problem in found if problem == "is full"})
    if len(full) > 1:
        return f"the stores {together(full)} are full"
    if len(names) > 1:
        return f"the stores {together(names)} are unavailable"
    return plain(_OF_WAITING.sub("", event.cause.text))
