"""Turns the result of a drill into the signed files of its report.

The ten contents of a report become one document, for HTML and PDF. report.json has every list in full.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import asdict, dataclass
from hashlib import sha256
from typing import Final

from threefold.features.drill.costs import comparison
from threefold.features.drill.criteria import CRITERIA
from threefold.features.drill.drill_result import DrillCheck, DrillResult, Timing, Write
from threefold.features.drill.reports.report_summary import ChainLink, ReportSummary, chain_ends, report_name
from threefold.features.drill.reports.report_words import UNKNOWN, moment, money, number, seconds, trend
from threefold.features.drill.reports.signed_files import (
    FORMAT,
    HTML,
    JSON,
    PDF,
    SUMS,
    Files,
    ReportSigner,
    signed_files,
)
from threefold.kernel.output.words import size
from threefold.recover.estimate.estimate import rates_sentences, sizes_text
from threefold.ui.printing.document import (
    Block,
    Document,
    DocumentSection,
    DocumentTable,
    FactList,
    Paragraph,
    Subheading,
)
from threefold.ui.printing.html import to_html
from threefold.ui.printing.pdf import to_pdf

_MAX_ROWS: Final = 200
_MAX_WRITES: Final = 10
_MAX_OUTPUT_CHARACTERS: Final = 2000
_NOT_REACHED: Final = "Not checked: the drill ended before this step."
_NO_FILES: Final = "Files outside the database were not recovered: the settings have no [[files]]."
_REPEATED: Final = ". The schedule repeats a failed drill within a week, until one passes."
_BLANK: Final = "\n\n\u00a0"  # room for handwriting

_TREND_LENGTH: Final = 8
_TREND_FIELDS: Final = ("name", "began_at", "plan", "outcome", "recovery_seconds", "lost_seconds", "deviations")


@dataclass(frozen=True, slots=True)
class ChainPosition:
    """A report's place in the chain. ``keys``: fingerprints, the signing key last. ``trend``: the drills before."""

    number: int
    name: str
    previous: tuple[ChainLink, ...]
    stores_reached: bool
    keys: tuple[str, ...]
    trend: tuple[ReportSummary, ...]


def report_document(result: DrillResult, position: ChainPosition) -> Document:
    sections = {
        "Result": _result(result),
        "1. Scope": _scope(result),
        "2. Scenario and criteria": _criteria(result),
        "3. Participants": _table(("Role", "Name"), [(each.role, each.name) for each in result.participants]),
        "4. Log of the steps": _steps(result),
        "5. Recovery time and recovery point": _recovery(result),
        "6. Integrity and application checks": _integrity(result),
        "7. Contact centre": _contact_centre(result),
        "8. Isolation, clean-up and cost": (*_isolation(result), *_cost(result)),
        "9. Deviations": _table(
            ("Deviation", "Owner", "Due"), [(each.text, each.owner, each.due) for each in result.deviations]
        ),
        "10. Objectives, trend and sign-off": _conclusion(result, position),
        "Signature and chain": _signature(position),
        "Appendix": _appendix(result),
    }
    return Document(
        f"Drill report {position.number}: {result.outcome}",
        f"System {result.scope.system}, {moment(result.began_at)}",
        tuple(DocumentSection(title, tuple(blocks)) for title, blocks in sections.items()),
        footer=f"Threefold drill report {position.name}, system {result.scope.system}: {result.outcome}",
    )


def _result(result: DrillResult) -> Iterator[Block]:
    failure, point, rto = result.failure, result.recovery_point, result.criteria.rto_seconds
    titles = {step.name: step.title for step in result.steps}
    yield _facts(
        ("Outcome", result.outcome),
        ("Started from", result.scope.from_stores),
        ("At step", titles.get(failure.step, failure.step) if failure else ""),
        ("Reason", failure.reason if failure else ""),
        ("What to do", failure.hint if failure else ""),
        ("Recovery time", seconds(result.recovery_seconds) + (f" (objective: at most {seconds(rto)})" if rto else "")),
        ("Lost writes", number(point.lost_count if point else None)),
        ("Files", _files_in_short(result)),
        ("Deviations", str(len(result.deviations))),
        ("Steps not checked", _bullets([step.title for step in result.steps if step.outcome == "skipped"])),
        ("Limits of this drill", _bullets(result.not_checked)),
    )


def _files_in_short(result: DrillResult) -> str:
    if not result.scope.file_sets:
        return "not recovered: the settings have no [[files]]"
    return _bullets([f"{each.name}: {each.summary}" for each in result.files.sets]) or "not recovered"


def _scope(result: DrillResult) -> Iterator[Block]:
    scope = result.scope
    approval = ", ".join(filter(None, (scope.approved_by, moment(scope.approved_at))))
    yield _facts(
        ("Drill id", result.id),
        ("Began", moment(result.began_at)),
        ("Ended", moment(result.ended_at)),
        ("System", scope.system),
        ("Databases", ", ".join(scope.databases)),
        ("Sets of files", ", ".join(scope.file_sets)),
        ("Stores", ", ".join(scope.stores)),
        ("Machine", scope.machine),
        ("PostgreSQL", str(scope.postgresql or "")),
        ("Threefold", scope.threefold),
        ("Drill plan", scope.plan),
        ("Recovery plan version", scope.plan_version or "not stated"),
        ("Plan approved by", approval or "not stated"),
        ("Next drill due", scope.next_due + (_REPEATED if result.outcome == "failed" else "")),
    )


def _criteria(result: DrillResult) -> Iterator[Block]:
    criteria = result.criteria
    yield _facts(
        ("Scenario", criteria.scenario),
        ("Criteria set at", moment(criteria.set_at)),
        ("Recovery time (RTO)", "not set" if criteria.rto_seconds is None else seconds(criteria.rto_seconds)),
        ("Recovery point (RPO)", "not set" if criteria.rpo_seconds is None else seconds(criteria.rpo_seconds)),
        ("Objectives from", criteria.source),
        ("Application's command", _shortened(criteria.command)),
        ("Test instance", criteria.url),
    )
    verdicts = {step.name: step.verdict for step in result.steps}
    rows = [(each, verdicts.get(CRITERIA.get(each, ""), "not checked")) for each in criteria.checks]
    yield from _table(("Criterion", "Result of its step"), rows)


def _steps(result: DrillResult) -> Iterator[Block]:
    rows = [
        (moment(step.began_at, "%H:%M:%S"), step.title, seconds(step.seconds), step.verdict, step.sha256)
        for step in result.steps
    ]
    yield from _table(("Began (UTC)", "Step", "Duration", "Outcome", "SHA-256 of its output"), rows)


def _recovery(result: DrillResult) -> Iterator[Block]:
    rows = [(phase.title, seconds(phase.seconds)) for phase in result.phases]
    yield Subheading("Recovery time")
    yield from _table(
        ("Phase", "Duration"), rows and [*rows, ("Total", seconds(result.recovery_seconds))], _NOT_REACHED
    )
    yield from _timing(result.timing) if result.timing else ()
    yield Subheading("Recovery point")
    if (point := result.recovery_point) is None:
        yield Paragraph(_NOT_REACHED)
        return
    yield _facts(
        ("Snapshot", f"{point.snapshot}, {moment(point.snapshot_at)}"),
        ("Confirmed up to", point.confirmed_end),
        ("Replayed to", f"{point.replayed_to} ({size(point.replayed_bytes)} of WAL)"),
        ("Last replayed save", moment(point.last_commit_at) or "none after the snapshot"),
        ("Replayed writes", number(point.replayed_count)),
        ("Lost writes", number(point.lost_count)),
        ("Lost period", seconds(point.lost_seconds)),
        ("Notes", _bullets(point.notes)),
    )
    yield from _writes("Lost writes", point.lost, point.lost_count)
    yield from _writes("Replayed writes", point.replayed[-_MAX_WRITES:], point.replayed_count)


def _timing(timing: Timing) -> Iterator[Block]:
    parts = {"fixed": "Fixed time", "snapshot": "Snapshot", "log": "Log", "files": "Files", "total": "Total"}
    rows = [
        (title, seconds(getattr(timing.estimated, name)), seconds(getattr(timing.measured, name, None)))
        for name, title in parts.items()
    ]
    yield Subheading("Estimate and measurement, without the application's checks")
    yield from _table(("Part", "Estimated before the drill", "Measured"), rows)
    later = rates_sentences(timing.next_rates, timing.sizes) if timing.next_rates else ()
    yield _facts(
        ("Estimate", comparison(timing)),
        ("Estimated for", sizes_text(timing.sizes)),
        ("Estimated with", _bullets(rates_sentences(timing.rates, timing.sizes))),
        ("Rates after this drill, if it passed", _bullets(later)),
    )


def _writes(title: str, writes: Sequence[Write], count: int | None) -> Iterator[Block]:
    if writes:
        yield Subheading(f"{title}: the newest {len(writes)} of {count:,}" if count and count > len(writes) else title)
        rows = [(moment(each.at), each.position) for each in writes]
        yield from _table(("Saved", "Position in the log"), rows)


def _integrity(result: DrillResult) -> Iterator[Block]:
    integrity = result.integrity
    yield Subheading("Integrity")
    yield from _checks(integrity.checks)
    yield Subheading("Files")
    yield from _checks(result.files.checks, _NOT_REACHED if result.scope.file_sets else _NO_FILES)
    yield Subheading("Application")
    yield from _checks(result.application, "No application check was run.")
    yield Subheading("On a new machine")
    yield from _checks(result.new_machine)
    if result.recovery_notes:
        yield _facts(("The recovery reported", _bullets(result.recovery_notes)))
    if violated := [each for each in integrity.foreign_keys if each.orphans]:
        yield Subheading("Foreign keys with rows that lack their parent")
        mark = {True: "", False: " (NOT VALID)"}
        keys = [
            (key.database, key.table, key.name + mark[key.validated], key.references, number(key.orphans))
            for key in violated
        ]
        yield from _table(("Database", "Table", "Constraint", "References", "Rows"), keys)


def _contact_centre(result: DrillResult) -> Iterator[Block]:
    absent = "Not part of this drill: the system has no contact centre in Threefold's CRM."
    yield from _checks(result.contact_centre, absent if result.outcome == "passed" else "Not checked.")


def _isolation(result: DrillResult) -> Iterator[Block]:
    isolation = result.isolation
    yield Subheading("Isolation")
    yield _facts(
        ("Measures", _bullets(isolation.measures)),
        ("Disabled in the copy", _bullets(isolation.disabled)),
        ("Not covered", _bullets(isolation.not_covered)),
    )
    yield from _checks(isolation.proofs)
    yield Subheading("Clean-up")
    yield from _checks(result.clean_up, "Nothing was created.")


def _cost(result: DrillResult) -> Iterator[Block]:
    cost, estimate = result.cost, result.estimate
    yield Subheading("Cost")
    yield _facts(
        ("Money", money(cost.money, cost.currency) if cost else UNKNOWN),
        ("Disk space", size(cost.disk_bytes) if cost and cost.disk_bytes is not None else ""),
        ("Prices", cost.basis if cost else ""),
    )
    if cost and cost.stores:
        rows = [
            (s.store, number(s.requests), size(s.bytes_read), size(s.bytes_written), money(s.money, cost.currency))
            for s in cost.stores
        ]
        yield from _table(("Store", "Requests", "Read", "Written", "Money"), rows)
    if estimate:
        time = "an unknown time" if estimate.seconds is None else seconds(estimate.seconds)
        yield Paragraph(
            f"Estimated before the start: {time}, {size(estimate.disk_bytes)} of disk space, "
            f"{size(estimate.download_bytes)} to download, {money(estimate.money, estimate.currency)}."
        )


def _conclusion(result: DrillResult, position: ChainPosition) -> Iterator[Block]:
    met = {True: "yes", False: "NO", None: "not assessed"}
    objectives = [(each.name, each.target, each.result, met[each.met]) for each in result.objectives]
    yield from _table(("Objective", "Target", "Result", "Met"), objectives, _NOT_REACHED)
    yield Subheading("Trend")
    lost = result.recovery_point.lost_seconds if result.recovery_point else None
    drills = [
        (str(s.number), s.began_at, s.plan, s.outcome, s.recovery_seconds, s.lost_seconds, s.deviations)
        for s in position.trend
    ]
    this = (f"{position.number} (this)", result.began_at, result.scope.plan, result.outcome)
    drills.append((*this, result.recovery_seconds, lost, len(result.deviations)))
    rows = [
        (report, moment(began_at, "%Y-%m-%d"), plan, outcome, seconds(time), seconds(period), str(deviations))
        for report, began_at, plan, outcome, time, period, deviations in drills
    ]
    yield from _table(("Report", "Date", "Plan", "Outcome", "Recovery time", "Lost period", "Deviations"), rows)
    if result.outcome == "passed" and (sentence := trend(result.recovery_seconds, position.trend)):
        yield Paragraph(sentence)
    yield Subheading("Sign-off")
    yield Paragraph("To be signed on a printed copy: I have reviewed this report and accept its result and deviations.")
    yield DocumentTable(
        ("Role", "Name in block letters", "Place and date", "Handwritten signature"),
        (("Reviewed by", _BLANK, _BLANK, _BLANK), ("Approved by", _BLANK, _BLANK, _BLANK)),
    )


def _signature(position: ChainPosition) -> Iterator[Block]:
    previous = [("Previous report", f"{link.name}, with the SHA-256 hash\n{link.sha256}") for link in position.previous]
    yield _facts(
        ("This report", position.name),
        *(previous or [("Previous report", "none")]),
        ("Ed25519 key", position.keys[-1]),
        ("Earlier keys", "\n".join(position.keys[:-1])),
    )
    if len(position.previous) > 1:
        yield Paragraph("The previous reports were written independently of each other. This report joins them.")
    if not position.stores_reached:
        yield Paragraph("The stores could not be read, so this report names only reports that its machine had.")
    yield Paragraph(
        "The signature is in SHA256SUMS.sig, and covers report.json, report.html and report.pdf. Check it with a "
        "public key that you received from the operator separately:\nthreefold drill verify FOLDER --public-key FILE"
    )


def _appendix(result: DrillResult) -> Iterator[Block]:
    yield Subheading("Output of the steps")
    yield _facts(*((step.title, _shortened(step.output.strip())) for step in result.steps))
    if tables := [(each.database, each.table, number(each.rows), each.checksum) for each in result.integrity.tables]:
        yield Subheading("Tables")
        yield from _table(("Database", "Table", "Rows", "Checksum"), tables)


def _checks(checks: Iterable[DrillCheck], empty: str = _NOT_REACHED) -> Iterator[Block]:
    words = {True: "passed", False: "FAILED", None: "not checked"}
    rows = [(each.name, words[each.passed], _shortened(each.detail) + _took(each)) for each in checks]
    return _table(("Check", "Result", "Details"), rows, empty)


def _took(check: DrillCheck) -> str:
    return "" if check.seconds is None else f" ({seconds(check.seconds)})"


def _table(columns: tuple[str, ...], rows: Sequence[tuple[str, ...]], empty: str = "None.") -> Iterator[Block]:
    yield DocumentTable(columns, tuple(rows[:_MAX_ROWS]), empty)
    if len(rows) > _MAX_ROWS:
        yield Paragraph(f"These are the first {_MAX_ROWS} of {len(rows):,} rows. report.json has all of them.")


def _facts(*pairs: tuple[str, str]) -> FactList:
    return FactList(tuple(pair for pair in pairs if pair[1]))


def _bullets(sentences: Sequence[str]) -> str:
    return _shortened("\n".join(f"\u2022 {each}" for each in sentences))


def _shortened(text: str) -> str:
    if len(text) <= _MAX_OUTPUT_CHARACTERS:
        return text
    half = _MAX_OUTPUT_CHARACTERS // 2
    head, tail = text[:half].rsplit("\n", 1)[0], text[-half:].split("\n", 1)[-1]
    return f"{head}\n[shortened: report.json has the whole text]\n{tail}"


def write_files(
    result: DrillResult, number: int, earlier: Sequence[ReportSummary], signer: ReportSigner, *, stores_reached: bool
) -> tuple[ReportSummary, Files]:
    """Produce the signed files of a drill's report, linked to the earlier reports, and its summary.

    ``earlier`` holds all known reports. ``stores_reached`` is False if the stores may have further ones.
    """
    position = ChainPosition(
        number=number,
        name=report_name(number, result.id),
        previous=tuple(ChainLink(each.name, each.sha256) for each in chain_ends(earlier)),
        stores_reached=stores_reached,
        keys=tuple(each.fingerprint for each in signer.public_keys),
        trend=tuple(sorted(earlier, key=lambda each: each.began)[-_TREND_LENGTH:]),
    )
    record = {
        "format": FORMAT,
        "name": position.name,
        "number": number,
        "previous": [asdict(each) for each in position.previous],
        "stores_reached": stores_reached,
        "keys": signer.key_records(),
        "drill": asdict(result),
        "trend": [{name: getattr(each, name) for name in _TREND_FIELDS} for each in position.trend],
    }
    document = report_document(result, position)
    text = json.dumps(record, indent=2, ensure_ascii=False) + "\n"
    contents = {JSON: text.encode(errors="replace"), HTML: to_html(document).encode(), PDF: to_pdf(document)}
    files = signed_files(contents, signer)
    return ReportSummary.of_report(json.loads(files[JSON]), sha256(files[SUMS]).hexdigest()), files
