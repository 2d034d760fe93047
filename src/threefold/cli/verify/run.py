"""`threefold verify`: verifies that the stored data can be restored."""

from __future__ import annotations

from dataclasses import asdict

from rich.markup import escape
from rich.table import Table

from threefold.cli.shared.terminal_format import facts_table
from threefold.cli.verify.options import VerifyOptions
from threefold.kernel.errors import BadInput, Damaged, ThreefoldError, Unavailable
from threefold.kernel.output.finding import Finding, Severity
from threefold.kernel.output.progress import Progress
from threefold.kernel.output.words import plural, sentence, size
from threefold.protect.components import Components
from threefold.recover.plan.recovery_log import OpenLog, open_quorum_log
from threefold.recover.verify_stored import (
    VerifyReport,
    costs_recovery,
    problem_record,
    store_of,
    verify_set,
    verify_stored,
)
from threefold.storage.files.set_stores import SetStores, stored_sets
from threefold.storage.vault.chunk_store import Vault
from threefold.storage.vault.manifest import damage_text
from threefold.upkeep.lost_data.daily_check import of_verification
from threefold.upkeep.lost_data.loss_review import record_failed_run, review


async def verify(given: VerifyOptions) -> None:
    output = given.output
    async with given.open("verify") as parts:
        with output.progress() as progress:
            vault = Vault(parts.stores, parts.keyring, parts.clock, note=progress.note)
            log: OpenLog | ThreefoldError
            try:
                log = await open_quorum_log(parts.stores, parts.keyring, parts.clock, progress.note)
            except BadInput:
                raise  # a wrong or outdated key file, which says nothing about the stored data
            except ThreefoldError as error:
                log = error
            report = await verify_stored(vault, log, progress, deep=given.deep)
            await _verify_files(parts, report, progress, deep=given.deep)
        await review(
            Vault(parts.stores, parts.keyring, parts.clock),
            output.warn,
            of_verification(report, deep=given.deep),
            parts.settings.files,
        )
        if isinstance(log, Unavailable):
            await record_failed_run(vault, "verify", log)
    problems = [problem_record(each) for each in report.problems]
    facts = {**asdict(report), "problems": problems, "restorable": report.restorable}
    output.result(facts, _table(report), *_marked(report), _problems(report))
    if not report.restorable:
        raise Damaged("not everything that is stored can be restored", hint="the problems are listed above")


async def _verify_files(parts: Components, report: VerifyReport, progress: Progress, *, deep: bool) -> None:
    try:
        names = {*await stored_sets(parts.stores), *(each.name for each in parts.settings.files)}
    except Unavailable as error:
        severity = Severity.CRITICAL if parts.settings.files else Severity.WARNING
        report.problems.append(Finding("unreadable/files", severity, error.message, error.hint, subject="files"))
        return
    for name in sorted(names):
        await verify_set(SetStores(parts.stores, parts.keyring, parts.clock, name), report, progress, deep=deep)


def _table(report: VerifyReport) -> Table:
    rows = facts_table("Stored")
    rows.add_row("snapshots", str(report.snapshots))
    rows.add_row("packs", str(report.packs))
    rows.add_row("log", f"{report.wal_start} to {report.wal_end}")
    for each in report.files:
        compared = f", {size(each.bytes_read)} read and compared" if each.bytes_read else ""
        rows.add_row(f"files of {each.name}", plural(each.objects, "object") + compared)
    if report.bytes_read or report.wal_bytes_read:
        rows.add_row(
            "read and compared", f"{size(report.bytes_read)} of snapshots, {size(report.wal_bytes_read)} of log"
        )
    return rows


def _marked(report: VerifyReport) -> list[str]:
    return [
        f"[yellow]Snapshot {snapshot} has damaged pages:[/] {escape(damage_text(files))}"
        for snapshot, files in report.damaged_pages.items()
    ] + [f"[yellow]{escape(sentence(each.incomplete))}[/]" for each in report.files if each.incomplete]


def _problems(report: VerifyReport) -> str:
    if not report.problems and report.damaged_pages:
        return "Everything can be restored as it was read, with these damaged pages."
    if not report.problems and any(each.incomplete for each in report.files):
        return "Everything that is stored can be restored."
    if not report.problems:
        return "[green]Everything can be restored.[/]"
    lines = [f"{plural(len(report.problems), 'problem')}:"]
    for problem in report.problems:
        severity = "[bold red]lost[/]" if costs_recovery(problem) else "[yellow]copy[/]"
        where = f"{store_of(problem)} " if store_of(problem) else ""
        lines.append(f"  {severity} {where}{problem.subject}: {escape(problem.text)}; {problem.remedy}")
    return "\n".join(lines)
