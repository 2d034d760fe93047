"""`threefold plan`: the disaster plan and the incidents, from the stores."""

from __future__ import annotations

import asyncio
from contextlib import AbstractAsyncContextManager, suppress
from pathlib import Path

from rich.markup import escape

from threefold.cli.plan import view as plan_view
from threefold.cli.plan.options import LinkOptions, ListOptions, PdfOptions, SaveOptions, ShowOptions
from threefold.cli.shared.common import ask_opener, settings_for_disaster
from threefold.cli.shared.options import KeyOptions
from threefold.cli.shared.words import moment, table
from threefold.features.crm_plugin import required_crm
from threefold.features.plan import copies, documents
from threefold.features.plan.copies import PlanCopy
from threefold.features.plan.mirror import outdated_error
from threefold.features.plan.overview import Measured, Overview, way_to_plan
from threefold.features.plan.plan_wiring import link_of, open_crm, site_of
from threefold.features.plan.stored_plan import Saved, StoredPlan
from threefold.kernel.errors import BadInput, Damaged, NotFound, Unavailable
from threefold.kernel.output.words import size
from threefold.kernel.report import log_event
from threefold.settings.components import Components, open_parts
from threefold.ui.printing.document import Document

_SAVE_ATTEMPTS = 3  # `threefold plan serve` may save at the same time


async def show(given: ShowOptions) -> None:
    overview, chosen, measured = await _read(given)
    if given.incident is not None:
        found = overview.incident(given.incident)
        facts = overview.as_record(None, measured) | {"incident": found.id}
        human = plan_view.document(documents.incident_document(overview, found))
    elif chosen is None and overview.incidents:
        facts, human = overview.as_record(None, measured), plan_view.without_plan(overview)
    else:
        chosen = chosen or overview.copy()
        facts, human = overview.as_record(chosen, measured), plan_view.plan(overview, chosen, measured)
    _warn(given, overview)
    given.output.result(facts, *human)


async def pdf(given: PdfOptions) -> None:
    overview, chosen, measured = await _read(given)
    if given.incident is not None:
        document, facts = documents.incident_document(overview, overview.incident(given.incident)), {}
    else:
        chosen = chosen or overview.copy()
        document = documents.plan_document(chosen, measured)
        facts = {"version": chosen.plan["version"], "copy": chosen.name, "saved_at": chosen.saved_at}
    file = given.to or Path("plan.pdf" if given.incident is None else "incident.pdf")
    length = _write_pdf(document, file)
    _warn(given, overview)
    lines = [f"{file} is written ({size(length)}).", document.subtitle]
    given.output.result({"file": file, "bytes": length, **facts}, *map(plan_view.paragraph, lines))


async def list_copies(given: ListOptions) -> None:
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
    names = [*copies.series(stored.names, copies.APPROVED), *copies.series(stored.names, copies.CURRENT)]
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
