"""`threefold drill verify` and `threefold drill public-key`."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import asdict
from pathlib import Path
from typing import Any, Final

import typer

from threefold.cli.drill.options import DrillVerifyOptions, PublicKeyOptions
from threefold.cli.shared.common import ask_opener
from threefold.cli.shared.options import KeyOptions
from threefold.features.drill.reports.chain import expectation_problems, is_expected
from threefold.features.drill.reports.drill_schedule import day_of
from threefold.features.drill.reports.report_verification import (
    HINTS,
    Selection,
    Verification,
    select,
    verify_files,
    verify_with_stores,
)
from threefold.features.drill.reports.report_words import reservation
from threefold.features.drill.reports.signed_files import PublicKey, ReportSigner, public_keys_in
from threefold.features.drill.reports_wiring import archive_of, reports_folder
from threefold.kernel import local_files
from threefold.kernel.clock import SystemClock
from threefold.kernel.disk import secret_file
from threefold.kernel.errors import BadInput, NotFound
from threefold.kernel.parsing.text_file import plain_blanks, read_text
from threefold.settings.master_keys import load_keyring
from threefold.settings.opened_stores import open_stores
from threefold.settings.sections.sections import Settings

_AUDITORS_HINT: Final = "keep these files, and ask the operator for the reports and the key"


async def verify(given: DrillVerifyOptions) -> None:
    expected = None if given.expect is None else _expectation(given.expect)
    report, alone, auditor = given.report, given.alone, given.public_key is not None
    if given.public_key is not None:
        selection = select(report or Path(), alone=alone)
        found = verify_files(selection, _read_keys(given.public_key), follow_endorsements=True, links=not alone)
    else:
        folder = reports_folder(_settings(given))
        selection = select(report or folder, alone=alone) if report or folder.exists() else Selection(())
        async with given.open("look") as parts:
            found = await verify_with_stores(selection, archive_of(parts), alone=alone)
    complete = False
    if expected is not None:
        found.problems += expectation_problems(found.summaries, expected)
        complete = any(is_expected(each, expected) for each in found.summaries if each.number == found.newest_number)
        if not complete and not found.problems:
            found.warnings.append(f"the expected report is present, but the newest one is number {found.newest_number}")
    if not found.reports and not found.problems:
        hint = "name the folder that has the reports" if report or auditor else "run one: threefold drill run"
        raise NotFound(f"no report of a drill found{f' in {report}' if report else ''}", hint=hint)
    for warning in found.warnings:
        given.output.warn(warning)
    limit = _limit(found, selection, alone=alone, expected=complete)
    given.output.result(_facts(found, limit), *_lines(found, selection, limit, auditor=auditor))
    if found.problems:
        raise typer.Exit(1)


async def public_key(given: PublicKeyOptions) -> None:
    settings = given.settings
    async with open_stores(settings) as (stores, _, clock):
        keyring = await load_keyring(settings, stores, clock, opener=given.opener, ask=ask_opener)
    signer = ReportSigner(keyring.activated(), settings.system.name)
    keys, text = signer.public_keys[::-1], signer.public_keys_text
    if given.file is not None:
        secret_file.write_new(given.file, text)
        given.file.chmod(0o644)
    records = [{"fingerprint": key.fingerprint, "public_key": key.pem} for key in keys]
    facts = {"system": settings.system.name, "keys": records, "file": given.file}
    given.output.result(facts, f"Wrote {given.file}." if given.file else text.rstrip())


def _settings(given: KeyOptions) -> Settings:
    if given.config == Path(local_files.SETTINGS) and not given.config.exists():
        raise BadInput(
            "a public key or the settings are required: the key inside a report proves nothing",
            hint="add --public-key FILE, with the operator's output of `threefold drill public-key`; or name the "
            "settings with --config FILE or --system NAME",
        )
    return given.settings


def _read_keys(file: Path) -> list[PublicKey]:
    hint = "ask the operator for the output of `threefold drill public-key`"
    text = plain_blanks(read_text(file, hint=hint))
    keys = [] if text.lstrip().startswith("{") else public_keys_in(text)  # never the key inside a report.json
    if not keys:
        raise BadInput(f"{file} is not a PEM file with an Ed25519 public key", hint=hint)
    return keys


def _expectation(text: str) -> int | str:
    plain = plain_blanks(text).strip().lower().removeprefix("sha256:")
    if number := re.fullmatch(r"#?([0-9]{1,9})(?:-[0-9]{8}t.*)?", plain):
        return int(number[1])
    if re.fullmatch(r"[0-9a-f]{16,64}", plain):
        return plain
    raise BadInput(
        f"invalid value for --expect: {text!r}",
        hint="give a report's number, or at least 16 digits of its hash; `threefold drill list` shows both",
    )


def _limit(found: Verification, selection: Selection, *, alone: bool, expected: bool) -> str:
    """What this verification cannot show."""
    if alone:
        return "The chain was not checked, so other reports may be missing."
    if selection.single:
        return "Later reports were not checked."
    if found.compared or expected or not found.summaries:
        return ""
    next_due = found.summaries[-1].next_due
    past = f" The next drill was due on {next_due}." if next_due < day_of(SystemClock().now()) else ""
    return (
        f"The files cannot show whether newer reports exist.{past}\n"
        "To check that, add --expect with the newest report's number or hash."
    )


def _facts(found: Verification, limit: str) -> dict[str, Any]:
    faulty = {problem.report for problem in found.problems}
    return {
        "valid": not found.problems,
        "compared_with_stores": found.compared,
        "not_checked": limit,
        "reports": [{"number": s.number, "valid": s.name not in faulty, **asdict(s)} for s in found.summaries],
        "problems": [asdict(each) for each in found.problems],
        "warnings": found.warnings,
    }


def _lines(found: Verification, selection: Selection, limit: str, *, auditor: bool) -> Iterator[str]:
    faulty = {problem.report for problem in found.problems}
    rows = [
        (name, f"[green]{'valid':<9}[/] {name}  (the drill {report.summary.outcome}{reservation(report.summary)})")
        for name, report in found.reports.items()
        if report.summary and name not in faulty and not found.is_duplicate(name)
    ]
    rows += [(each.report, f"[red]{each.kind:<9}[/] {each.report}\n{'':<10}{each.text}") for each in found.problems]
    yield from (line for _, line in sorted(rows))
    yield ""
    if found.problems:
        yield f"[bold red]Verification failed:[/] {found.verdict}"
        kinds = dict.fromkeys(each.kind for each in found.problems)
        yield from (f"[bold]hint:[/] {hint}" for hint in ([_AUDITORS_HINT] if auditor else map(HINTS.get, kinds)))
        if selection.single and "missing" in kinds:
            yield "[bold]hint:[/] --alone checks one report without the ones before it"
        return
    newest = found.summaries[-1]
    yield f"[bold green]Verified:[/] {found.verdict}"
    yield f"Key:    {newest.key}"
    yield f"Newest: {newest.sha256} (#{newest.number})"
    if limit:
        yield limit
