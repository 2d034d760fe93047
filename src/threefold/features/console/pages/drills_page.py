"""The drills of a system: their reports, the trend, the next date, and the verification of the reports."""

from __future__ import annotations

import io
import json
import zipfile
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final

from pydantic import TypeAdapter
from starlette.responses import Response

from threefold.features.console.console_visit import SYSTEM, Visit, route
from threefold.features.drill import result_words
from threefold.features.drill.drill_result import DrillResult
from threefold.features.drill.reports import report_words
from threefold.features.drill.reports.drill_schedule import DrillHistory
from threefold.features.drill.reports.report_summary import ReportSummary, number_of
from threefold.features.drill.reports.report_verification import HINTS, verify_everywhere
from threefold.features.drill.reports.signed_files import FILE_NAMES, JSON, Files, ReportSigner
from threefold.features.drill.reports_wiring import archive_of
from threefold.kernel.errors import Damaged, NotFound
from threefold.settings.sections.drill_section import DEFAULT_PLAN

_MAX_BARS: Final = 8
_MIN_SLOTS: Final = 4
_BAR_HEIGHT: Final = 90
_ARCHIVE: Final = "report.zip"


@dataclass(frozen=True, slots=True)
class Bar:
    """One drill in the picture of the trend. ``centre`` and ``width``: per cent. ``height``: pixels."""

    drill: ReportSummary
    centre: float
    width: float
    height: int


def bars_of(summaries: Sequence[ReportSummary]) -> list[Bar]:
    shown = summaries[-_MAX_BARS:]
    longest, slot = max((each.recovery_seconds or 0 for each in shown), default=0), 100 / max(len(shown), _MIN_SLOTS)
    heights = (max(3, round(_BAR_HEIGHT * (each.recovery_seconds or 0) / (longest or 1))) for each in shown)
    return [
        Bar(each, round(slot * (index + 0.5), 2), round(slot / 2, 2), height)
        for index, (each, height) in enumerate(zip(shown, heights, strict=True))
    ]


async def _page(visit: Visit) -> Response:
    plans = [each.name for each in visit.system.settings.drill.plan if each.name != DEFAULT_PLAN]
    running = [job for job in visit.console.jobs.running(visit.system_name) if job.action == "drill"]
    return visit.page("drills.html", plans=plans, running=running)


async def _list(visit: Visit) -> Response:
    async with visit.system.parts() as parts:
        archive = archive_of(parts)
        inventory = await archive.inventory()
    history = DrillHistory.of(inventory.ordered)
    due = archive.schedule.due(history, visit.console.clock.now())
    bars = bars_of(inventory.ordered)
    return visit.page(
        "drills_list.html", inventory=inventory, history=history, due=due, bars=bars, wording=report_words
    )


async def _verify(visit: Visit) -> Response:
    if "x-part" not in visit.request.headers:
        return visit.page("drills_verify.html")
    async with visit.system.parts() as parts:
        found = await verify_everywhere(archive_of(parts))
    return visit.page("drills_verified.html", found=found, hints=HINTS)


async def _public_key(visit: Visit) -> Response:
    async with visit.system.parts() as parts:
        text = ReportSigner(parts.keyring.activated(), parts.settings.system.name).public_keys_text
    return _download(text.encode(), "drills.pem")


async def _report(visit: Visit) -> Response:
    files, summary = await _read(visit)
    result = TypeAdapter(DrillResult).validate_python(json.loads(files[JSON])["drill"])
    context: dict[str, Any] = {"summary": summary, "result": result, "words": result_words}
    return visit.page("drill_result.html" if "x-part" in visit.request.headers else "drill_report.html", **context)


async def _file(visit: Visit) -> Response:
    name = visit.request.path_params["file"]
    if name not in {*FILE_NAMES, _ARCHIVE}:
        raise NotFound("file not found", hint="choose one on the page of the report")
    files, summary = await _read(visit)
    if name != _ARCHIVE:
        return _download(files[name], f"drill-{summary.number}-{name}")
    packed = io.BytesIO()
    with zipfile.ZipFile(packed, "w", zipfile.ZIP_DEFLATED) as archive:
        for each in FILE_NAMES:
            archive.writestr(f"{summary.name}/{each}", files[each])
    return _download(packed.getvalue(), f"drill-{summary.name}.zip")


async def _read(visit: Visit) -> tuple[Files, ReportSummary]:
    """Read the drill report that the request names. Raises NotFound unless its signature is valid."""
    name = visit.request.path_params["report"]
    if number_of(name) is None:
        raise NotFound("report not found", hint="choose one from the list of drills")
    async with visit.system.parts() as parts:
        try:
            return await archive_of(parts).read(name)
        except Damaged as error:
            hint = "verify the reports on the page Drills"
            raise NotFound(f"no intact report {name} was found: {error.message}", hint=hint) from None


def _download(body: bytes, name: str) -> Response:
    headers = {"content-disposition": f'attachment; filename="{name}"'}
    return Response(body, media_type="application/octet-stream", headers=headers)


ROUTES = [
    route(f"{SYSTEM}/drills", _page),
    route(f"{SYSTEM}/drills/list", _list),
    route(f"{SYSTEM}/drills/verify", _verify),
    route(f"{SYSTEM}/drills/public-key", _public_key),
    route(f"{SYSTEM}/drills/{{report}}", _report),
    route(f"{SYSTEM}/drills/{{report}}/{{file}}", _file),
]
