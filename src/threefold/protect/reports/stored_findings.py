"""Keeps the facts of a finding in a beacon or a fault log, and finds those of an earlier release's finding. Pure.

Each record keeps the keys and texts that released builds read. The facts go beside them, under the key "facts". A
record without that key is from an earlier release, or was rewritten by one. Only then are the texts searched, in
`with_facts_of_text`. That also reads the cause of a guard's period, in which earlier releases refuse a new field.

Those releases say "commits" and "DRaaS server" where this one says "saves" and "protection service". A text that one of
them has copied can have either wording.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import replace
from typing import Any, Final

from threefold.kernel.output.finding import (
    ANY_ORIGIN,
    STORES_OR_DATABASE,
    WHAT_STOPS_AN_AGENT,
    WHAT_STOPS_THE_SERVICE,
    Finding,
    Origin,
    Severity,
    Trait,
    json_fields,
)
from threefold.kernel.output.remedy import Command, FreeText, ManualPage, Remedy, RunsAs, parts_of

FACTS: Final = "facts"
_TEXT_FACTS: Final = ("host", "plain_cause", "plain_consequence", "plain_failure", "outlook")
_NAME_FACTS: Final = ("failed_stores", "names")


def finding_record(finding: Finding) -> dict[str, Any]:
    """Convert a finding for a record that has its id and its severity."""
    return {**json_fields(finding), FACTS: facts_record(finding)}


def finding_from(record: Mapping[str, Any]) -> Finding:
    """Read a result of `finding_record`. A severity of a later version counts as a warning."""
    severities = {each.value: each for each in Severity}
    severity = severities.get(record["severity"], Severity.WARNING)
    finding = Finding(record["id"], severity, record["cause"], record["remedy"], record["consequence"])
    return with_facts(finding, record.get(FACTS))


def facts_record(finding: Finding) -> dict[str, Any]:
    """Convert the facts that are set. The leader writes its beacon every two seconds, so the others are left out."""
    names = ("origin", "explained_by", "blocks_commits", "traits", *_NAME_FACTS, *_TEXT_FACTS)
    facts = {name: value for name in names if (value := getattr(finding, name))}
    if finding.count != 1:
        facts["count"] = finding.count
    parts = [_part_record(each) for each in parts_of(finding.remedy)]
    if not all(isinstance(each, str) for each in parts):
        facts["remedy"] = parts
    return facts


def with_facts(finding: Finding, facts: Mapping[str, Any] | None) -> Finding:
    """Add its facts to a finding that was built from a record's texts. Values of later versions are left out."""
    if facts is None:
        return with_facts_of_text(finding)
    origins = {each.value: each for each in Origin}
    traits = {each.value: each for each in Trait}
    words: dict[str, Any] = {name: str(facts.get(name, "")) for name in _TEXT_FACTS}
    words |= {name: tuple(facts.get(name, ())) for name in _NAME_FACTS}
    return replace(
        finding,
        remedy=_remedy_from(facts.get("remedy", ()), finding.remedy),
        origin=origins.get(facts.get("origin", "")),
        explained_by=tuple(origins[each] for each in facts.get("explained_by", ()) if each in origins),
        blocks_commits=bool(facts.get("blocks_commits")),
        count=facts.get("count", 1),
        traits=tuple(traits[each] for each in facts.get("traits", ()) if each in traits),
        **words,
    )


def remedy_record(remedy: str) -> dict[str, Any]:
    """Convert a remedy that belongs to no finding yet, such as the hint of a store's answer."""
    return {"text": remedy, "parts": [_part_record(each) for each in parts_of(remedy)]}


def remedy_from(record: Mapping[str, Any]) -> str:
    """Read a result of `remedy_record`."""
    return _remedy_from(record["parts"], record["text"])


def _part_record(part: str) -> str | dict[str, Any]:
    match part:
        case Command():
            return {"verb": part.verb, "arguments": part.arguments, "runs_as": part.runs_as}
        case ManualPage():
            return {"page": str(part)}
        case FreeText():
            return {"free": str(part)}
        case _:
            return part


def _remedy_from(parts: list[Any], text: str) -> str:
    """Rebuild a remedy from its parts. The stored ``text`` stands if there are none, or a later version's."""
    try:
        remedy = Remedy(*map(_part_from, parts))
    except (KeyError, ValueError):
        return text
    return remedy if remedy == text else text


def _part_from(part: str | Mapping[str, Any]) -> str:
    if isinstance(part, str):
        return part
    if "page" in part:
        return ManualPage(part["page"])
    if "free" in part:
        return FreeText(part["free"])
    return Command(part["verb"], *part["arguments"], runs_as=RunsAs(part["runs_as"]))


# The phrases that the patterns below depend on, as the releases without facts word them, and as this one does.
_REWORDED: Final = (
    ("DRaaS server", "protection service"),
    ("commits wait", "saves wait"),
    ("commits do not", "saves do not"),
    ("commits never return", "saves never return"),
    ("commits of ", "saves of "),
    ("confirms commits", "confirms saves"),
    ("count for commits", "count for saves"),
)


def in_earlier_words(text: str) -> str:
    """Word a text as the releases without facts do, which decide by its words: "saves wait" becomes "commits wait"."""
    for earlier, present in _REWORDED:
        text = text.replace(present, earlier)
    return text


def _in_present_words(text: str) -> str:
    for earlier, present in _REWORDED:
        text = text.replace(earlier, present)
    return text


# The sentences of the releases that stored no facts. They never change: a new finding needs no pattern here.
# Each pattern is searched in "ID: TEXT". In the first two tables, the first match applies.
_OLD_ORIGINS: Final = (
    (r"^files-agent/\S+ (?!unknown whether|the state of)", Origin.AGENT),
    (r"^files|^guard-not-acting", None),
    (r"the DRaaS server is not connected", Origin.SERVICE),
    (r"^(stores|stores-erased|spool):|too few stores answer|stores take writes|stores are full", Origin.STORES),
    (r"cannot read the DRaaS server's status from the stores", Origin.STORES),
    (r"^primary:|(cannot query|no connection to|cannot connect to) the primary", Origin.DATABASE),
    (r"^line-full:", Origin.LINE),
    (r"no DRaaS server", Origin.SERVICE),
    (r"the DRaaS server (was stopped|does not report|is starting|\(process|has ended|failed)", Origin.SERVICE),
    (r"the files agent \S+ is not connected", Origin.AGENT),
    (r"do not wait for the stores: synchronous_standby_names is", Origin.SETTING),
)
_OLD_EXPLANATIONS: Final = (
    (r"^protection: .*the DRaaS server has ended", ()),
    (r"^(protection|guard|guard-not-acting|commit-wait):|^commit-wait/\S+ work goes on unprotected", ANY_ORIGIN),
    (r"^store/|^store-room/.* is full|^store-key/|^loss-unknown: .*cannot read", (Origin.STORES,)),
    (r"^files/\S+/failing: .*stores", (Origin.STORES, Origin.LINE)),
    (r"^files/\S+/(lag|pending|starting|not-awaited):", ANY_ORIGIN),
    (r"^files/\S+/follows: files \S+ commits do not wait for them", ANY_ORIGIN),
    (r"^files-agent/|^commit-wait/.*the files agent", WHAT_STOPS_AN_AGENT),
    (r"^commit-wait/.*the DRaaS server (is not streaming|has not confirmed)", ANY_ORIGIN),
    (r"^leader: .*(server does not report|server has not reported|unknown whether|new epoch)", WHAT_STOPS_THE_SERVICE),
    (r"^(snapshot: a snapshot is overdue|snapshot-pending:)", STORES_OR_DATABASE),
    (r"^line-slow:", (Origin.LINE,)),
)
_OLD_TRAITS: Final = (
    (r"^(guard|protection|commit-wait/\S+):.* work goes on unprotected:", Trait.GOES_ON),
    (r"^(protection|files-agent/\S+):.*until it runs again", Trait.UNGUARDED),
    (r"^commit-wait/blocked: (commits .*never return|.* standbys, and|the server at)", Trait.FOREIGN_WAIT),
    (r"^(leader|protection):.* the DRaaS server was stopped", Trait.STOPPED),
    (r"^(leader|protection|files-agent/\S+):.* has ended", Trait.ENDED),
    (r"^(leader|protection):.* the DRaaS server does not report", Trait.SILENT),
    (r"^commit-wait/.* has stopped confirming", Trait.STALLED),
    (r"^store/.* is behind", Trait.BEHIND),
    (r"\(Threefold's folder is on that disk too\)", Trait.ON_OWN_DISK),
    (r"^(own|primary)-disk:.* only ([\d.]+ k?B free|1?\d\.\d MB free|0 more files)", Trait.DISK_FULL),
    (r"^slots:.* will fill the primary's disk", Trait.FILLS_DISK),
    (r"^(snapshot|scrub|drill): no \w+ is recorded", Trait.NEVER_DONE),
    (r"^files/.* the first copy is not finished", Trait.FIRST_COPY),
    (r"^protection:.* accept writes", Trait.SEVERAL_PRIMARIES),
    (r"no longer applies$", Trait.UNWORDED),
)
_OLD_IDS_OF_COMMITS: Final = r"(protection|guard|leader|stores|spool|primary|line-full|commit-wait|files-agent)[:/]"
_OLD_BLOCK: Final = (
    r"^(commit-wait/blocked|leader): commits (wait: |never return|of every role never return)"
    r"|^leader: .*: commits wait until one runs$|^guard-not-acting: commits wait without a limit"
    r"|^(protection|files-agent/\S+): (nobody can save|.* has ended: commits wait for )"
)
_OLD_FAILED_STORE: Final = r"([\w.-]+) (?:does not answer|takes no writes|is unavailable|is full)"
_OLD_NAMES: Final = (
    r"^settings-outdated/\S+ `.*` on (?P<host>\S+) has started before a change of (?P<changes>.*): the change"
    r"|the files agent (?P<agent>\S+) has stopped confirming"
)
_OLD_EFFECT: Final = (
    r"^(nobody can save(, and|:) )?(the database is not protected: |the protection is unknown: )?(commits wait: )?"
    r"(work goes on unprotected: |new files are not protected: )?"
    r"|(: commits wait (until|for \d)|, and commits wait until|\. A loss of the site).*"
    r"| \(Threefold's folder is on that disk too\)"
)
# The terms that a newcomer does not know. No pattern is a single word, because that could be a name.
_OLD_TERMS: Final = (
    (r"; Is the server running [^?]*\?", ""),  # libpq's own hint
    (r"is not voting", "does not count for commits"),
    (r"^RPO > 0: ", ""),
    (r"no DRaaS server is connected", "Threefold is not connected"),
    (r"no DRaaS server has protected", "Threefold has not protected"),
    (r"commits wait until one runs", "commits wait until it runs"),
    (r"(the|a) DRaaS server", "Threefold"),
    (r"\b(a|no|the|its) leader(?= )", r"\1 protection service"),
    (r"cannot be fenced", "cannot be locked out"),
    (r"begins a new epoch", "reconnects to the stores"),
    (r"the guard confirms commits", "commits do not wait for the stores"),
    (r"no guard is connected", "the service that limits the wait is not connected"),
    (r"the guard(?![/\w-])", "the service that limits the wait"),
    (r"the WAL for replication slot \w+", "the changes that the stores lack"),
    (r"\b(a|no|the|newest|last) scrub\b", r"\1 check of the stored data"),
    (r"replication slot threefold\w* keeps (.*?) of WAL", r"PostgreSQL keeps \1 of WAL for Threefold"),
    (r"durability is async", "the settings allow that"),
    (r"is (filling|being filled)", "is receiving its copy"),
)
_OLD_REPETITION: Final = r"(?<=does not answer) \(\S+ cannot be reached\)"
_OLD_START: Final = r"(?<!of `)(threefold protect(?! --|` counts)|threefold files run(?: --standby \w+)?)"


def with_facts_of_text(finding: Finding) -> Finding:
    """Fill the facts of a finding from its sentences, as an earlier release has written them."""
    line = in_earlier_words(f"{finding.id}: {finding.text}")
    cause = in_earlier_words(finding.cause)

    origin = None
    if re.match(_OLD_IDS_OF_COMMITS, line) or finding.id == "stores-erased":
        origin = next((origin for sign, origin in _OLD_ORIGINS if re.search(sign, line)), None)
    failed_stores = re.findall(_OLD_FAILED_STORE, finding.text) if finding.kind.startswith("store") else ()

    traits = [trait for sign, trait in _OLD_TRAITS if re.search(sign, line)]
    if "`accept`" in finding.remedy:
        traits.append(Trait.NAMES_ACCEPT)

    named = match.groupdict("") if (match := re.search(_OLD_NAMES, line)) else {}
    names = named.get("agent") or named.get("changes")

    plain_cause = _without_old_terms(re.sub(_OLD_REPETITION, "", cause))
    if error := cause.partition("unknown whether commits wait for the stores: ")[2]:
        failure = f"Threefold cannot query PostgreSQL: {error}"
    else:
        failure = re.sub(_OLD_EFFECT, "", cause)
    outlook = re.search(r"The primary has room for .*", finding.text)

    # The commands that start a process become data, because each user has their own. The split has them at odd places.
    remedy: list[str] = []
    for place, part in enumerate(re.split(_OLD_START, finding.remedy)):
        command, _, standby = part.removeprefix("threefold ").partition(" --standby ")
        options = ("--standby", standby) if standby else ()
        remedy.append(Command(command, *options) if place % 2 else FreeText(part))

    return replace(
        finding,
        remedy=Remedy(*remedy),
        origin=origin,
        explained_by=next((origins for sign, origins in _OLD_EXPLANATIONS if re.search(sign, line)), ()),
        blocks_commits=re.search(_OLD_BLOCK, line) is not None,
        failed_stores=tuple(failed_stores),
        traits=tuple(traits),
        host=named.get("host", ""),
        names=tuple(names.split(", ")) if names else (),
        plain_cause=plain_cause,
        plain_consequence=_without_old_terms(in_earlier_words(finding.consequence)),
        plain_failure=_without_old_terms(failure) if failure != cause else "",
        outlook=outlook[0] if outlook else "",
    )


def _without_old_terms(text: str) -> str:
    for term, words in _OLD_TERMS:
        text = re.sub(term, words, text)
    return _in_present_words(text)
