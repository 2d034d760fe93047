"""`threefold plan`: the disaster plan and the incidents, from the stores.

On a terminal, tables become lists, which fit 80 columns.
"""

from __future__ import annotations

import asyncio
import re
import textwrap
from collections.abc import Iterator
from contextlib import AbstractAsyncContextManager, suppress
from pathlib import Path
from typing import Final

from rich.markup import escape
from rich.text import Text

from threefold.cli.plan.options import LinkOptions, PdfOptions, PlanListOptions, SaveOptions, ShowOptions
from threefold.cli.shared.common import ask_opener, settings_for_disaster
from threefold.cli.shared.options import KeyOptions
from threefold.cli.shared.terminal_format import moment, table
from threefold.features.crm_plugin import required_crm
from threefold.features.plan import plan_copies, plan_documents
from threefold.features.plan.call_rules import CENTRES
from threefold.features.plan.mirror import outdated_error
from threefold.features.plan.plan_copies import PlanCopy
from threefold.features.plan.plan_overview import Measured, Overview, ago, way_to_plan
from threefold.features.plan.plan_wiring import link_of, open_crm, site_of
from threefold.features.plan.stored_plan import Saved, StoredPlan
from threefold.kernel.errors import BadInput, Damaged, NotFound, Unavailable
from threefold.kernel.output.words import size
from threefold.kernel.report import log_event
from threefold.protect.components import Components, open_parts
from threefold.ui.printing.document import Block, Document, DocumentTable, FactList, Paragraph

_WIDTH: Final = 79
_MAX_LABEL: Final = 24
_CONTROL: Final = re.compile("[\x00-\x09\x0b-\x1f\x7f-\x9f\ud800-\udfff]")

_SAVE_ATTEMPTS = 3  # `threefold plan serve` may save at the same time


def _plan_lines(overview: Overview, copy: PlanCopy, measured: Measured) -> list[Text]:
    title, subtitle, *sections = _document_lines(plan_documents.plan_document(copy, measured))
    return [title, subtitle, _wrapped_paragraph(overview.age(copy)), *_incidents(overview), *sections]


def _lines_without_plan(overview: Overview) -> list[Text]:
    hint = "" if overview.has_crm else f" To have one, {overview.hint_without_plan}."
    return [_wrapped_paragraph(f"The stores have no plan.{hint}"), *_incidents(overview)]


def _document_lines(content: Document) -> list[Text]:
    lines = [_wrapped_paragraph(content.title, style="bold"), _wrapped_paragraph(content.subtitle)]
    for section in content.sections:
        lines += [Text(), _wrapped_paragraph(section.title, style="bold underline")]
        for number, block in enumerate(section.blocks):
            follows_heading = not number or not isinstance(
                section.blocks[number - 1], Paragraph | FactList | DocumentTable
            )
            lines += [*([] if follows_heading else [Text()]), *_block(block)]
    return lines


def _wrapped_paragraph(text: str, *, first: str = "", style: str = "") -> Text:
    """Wrapped text. ``first`` begins its first line, and the other lines are indented as far."""
    width = _WIDTH - len(first)
    plain = _CONTROL.sub(" ", text.replace("\r\n", "\n"))
    lines = [each for line in plain.split("\n") for each in textwrap.wrap(line, width, break_on_hyphens=False) or [""]]
    return Text(_CONTROL.sub(" ", first) + f"\n{' ' * len(first)}".join(lines), style=style)


def _incidents(overview: Overview) -> Iterator[Text]:
    if overview.call_log:
        yield _wrapped_paragraph(f"The last successful switch sent the calls to {CENTRES[overview.centre]}.")
    if overview.incidents:
        yield from (Text(), _wrapped_paragraph("Incidents", style="bold underline"))
        for each in overview.incidents:
            text = f"{each.title} ({each.state}, began {ago(each.began_at, overview.now)})"
            yield _wrapped_paragraph(text, first=f"{each.id[-8:]}  ", style="red" if each.is_open else "")
        yield _wrapped_paragraph(f"To see one: threefold plan show --incident {overview.incidents[0].id[-8:]}")


def _block(block: Block) -> Iterator[Text]:
    if isinstance(block, Paragraph):
        yield _wrapped_paragraph(block.text, first="  ")
    elif isinstance(block, FactList):
        yield from _pairs(block.pairs)
    elif isinstance(block, DocumentTable):
        yield from _table(block)
    else:
        yield _wrapped_paragraph(block.title, first="  ", style="bold")


def _table(table: DocumentTable) -> Iterator[Text]:
    columns, rows = table.rectangular()
    if not rows:
        yield _wrapped_paragraph(table.empty, first="  ")
    for number, row in enumerate(rows):
        if len(columns) == 1:
            yield _wrapped_paragraph(row[0], first="  - ")
        elif columns[0] == "No.":
            yield _wrapped_paragraph(row[1], first=f"{row[0]:>3}. ")
            yield from _pairs(tuple(zip(columns[2:], row[2:], strict=True)), indent=5)
        else:
            yield from [*([Text()] if number else []), *_pairs(tuple(zip(columns, row, strict=True)))]


def _pairs(pairs: tuple[tuple[str, str], ...], indent: int = 2) -> Iterator[Text]:
    width = min(max((len(label) for label, _ in pairs), default=0), _MAX_LABEL)
    for label, value in pairs:
        if value and len(label) > width:
            yield _wrapped_paragraph(f"{label}: {value}", first=" " * indent)
        elif value:
            yield _wrapped_paragraph(value, first=f"{' ' * indent}{label + ':':<{width + 2}}")


async def show(given: ShowOptions) -> None:
    overview, chosen, measured = await _read(given)
    if given.incident is not None:
        found = overview.incident(given.incident)
        facts = overview.as_record(None, measured) | {"incident": found.id}
        human = _document_lines(plan_documents.incident_document(overview, found))
    elif chosen is None and overview.incidents:
        facts, human = overview.as_record(None, measured), _lines_without_plan(overview)
    else:
        chosen = chosen or overview.copy()
        facts, human = overview.as_record(chosen, measured), _plan_lines(overview, chosen, measured)
    _warn(given, overview)
    given.output.result(facts, *human)


async def pdf(given: PdfOptions) -> None:
    overview, chosen, measured = await _read(given)
    if given.incident is not None:
        document, facts = plan_documents.incident_document(overview, overview.incident(given.incident)), {}
    else:
        chosen = chosen or overview.copy()
        document = plan_documents.plan_document(chosen, measured)
        facts = {"version": chosen.plan["version"], "copy": chosen.name, "saved_at": chosen.saved_at}
    file = given.to or Path("plan.pdf" if given.incident is None else "incident.pdf")
    length = _write_pdf(document, file)
    _warn(given, overview)
    lines = [f"{file} is written ({size(length)}).", document.subtitle]
    given.output.result({"file": file, "bytes": length, **facts}, *map(_wrapped_paragraph, lines))


async def list_copies(given: PlanListOptions) -> None:
    async with _parts(given) as parts:
        found = await _copies(given, parts)
    settings = parts.settings
    rows, facts = table("copy", "saved", "version"), []
    for each in found:
        version, changed = each.plan["version"], each.plan["changed_since_approval"]
        saved = moment(each.saved_at.replace(microsecond=0))
        rows.add_row(each.name, saved, f"{version or 'not approved'}{', changed' if changed else ''}")
        facts.append(
            {"name": each.name, "saved_at": each.saved_at, "version": version, "changed_since_approval": changed}
        )
    hint = "To save it: threefold plan save" if settings.crm else f"To have one, {way_to_plan(settings.desk.url)}"
    given.output.result({"copies": facts}, rows if found else f"The stores have no plan. {escape(hint)}")


async def save(given: SaveOptions) -> None:
    saved, stored = await _save(given)
    if stored.approved is not None and stored.shown is not stored.current:
        given.output.warn(
            f"the database lacks the approval or the board of version {stored.approved.plan['version']}, so readers "
            "still get that version; approve the plan again in the CRM, or use --force"
        )
    version = stored.current.plan["version"] if stored.current else 0
    what = f"Version {version} of the plan" if version else "The plan, which is not approved,"
    given.output.result(
        {"saved": saved is Saved.WRITTEN, "version": version, "copy": stored.current.name if stored.current else None},
        f"{what} is saved in the stores." if saved is Saved.WRITTEN else f"{what} is in the stores already.",
    )


async def link(given: LinkOptions) -> None:
    async with _parts(given) as parts:
        url = await link_of(parts, replace=given.replace)
    last = "The old link no longer works." if given.replace else "It works while `threefold plan serve` runs."
    given.output.result({"url": url}, "Give this link to the board, and keep it secret:", f"  {escape(url)}", last)


def _parts(given: KeyOptions) -> AbstractAsyncContextManager[Components]:
    """The requests count as those of `threefold list`: the verb "plan" is that of the permanent server."""
    settings = settings_for_disaster(given.config, given.output, "calls")
    return open_parts(settings, opener=given.opener, ask=ask_opener, verb="list")


async def _read(given: ShowOptions | PdfOptions) -> tuple[Overview, PlanCopy | None, Measured]:
    approved, name = given.approved, given.copy
    if approved and name is not None:
        raise BadInput("--approved and --copy exclude each other", hint="give only one of them")
    async with _parts(given) as parts:
        site = site_of(parts, log_event)
        _, measured = await asyncio.gather(site.refresh(), site.deps.findings.get(None))
        if site.store_problem is not None and site.plan.shown is None:
            raise site.store_problem
        if name is None:
            return site.overview(), site.overview().copy(approved=True) if approved else site.plan.shown, measured
        site.plan.current = await site.plan.read(name)
        site.plan.approved = None
        return site.overview(), site.plan.current, measured


async def _copies(given: KeyOptions, parts: Components) -> list[PlanCopy]:
    stored = StoredPlan(parts.stores, parts.keyring, parts.clock)
    with suppress(Damaged):
        await stored.load()
    names = [
        *plan_copies.series(stored.names, plan_copies.APPROVED),
        *plan_copies.series(stored.names, plan_copies.CURRENT),
    ]
    found = await asyncio.gather(*(_copy_or_warning(given, stored, name) for name in names))
    return [each for each in found if each is not None]


async def _copy_or_warning(given: KeyOptions, stored: StoredPlan, name: str) -> PlanCopy | None:
    try:
        return await stored.read(name)
    except NotFound:  # removed since the listing
        return None
    except Damaged as damage:
        given.output.warn(damage.message)
        return None


async def _save(given: SaveOptions) -> tuple[Saved, StoredPlan]:
    async with _parts(given) as parts, open_crm(parts) as crm:
        if crm is None:
            required_crm("`threefold plan save`")
            raise BadInput("the settings name no CRM", hint=way_to_plan(parts.settings.desk.url))
        stored = StoredPlan(parts.stores, parts.keyring, parts.clock)
        for attempt in range(1, _SAVE_ATTEMPTS + 1):
            try:
                saved = await stored.save(await crm.read(), force=given.force)
                break
            except Unavailable:
                if attempt == _SAVE_ATTEMPTS:
                    raise
        if saved is Saved.OUTDATED:
            raise outdated_error()
        return saved, stored


def _write_pdf(document: Document, file: Path) -> int:
    from threefold.ui.printing.pdf import to_pdf  # noqa: PLC0415 - a slow import

    body = to_pdf(document)
    try:
        if not file.exists():
            file.touch(mode=0o600)
        return file.write_bytes(body)
    except OSError as error:
        raise BadInput(f"cannot write {file}: {error.strerror}", hint="name another file with --to FILE") from None


def _warn(given: KeyOptions, overview: Overview) -> None:
    for notice in overview.notices():
        given.output.warn(notice)
