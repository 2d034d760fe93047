"""The pages of ui/web/undo in the console's frame. An apply needs the system's name, and is in the audit trail."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import Final
from urllib.parse import urlencode

from starlette.requests import Request
from starlette.responses import Response

from threefold.features.console.console_visit import SYSTEM, Visit, route
from threefold.features.console.jobs.job_record import ConsoleJob
from threefold.features.console.records_site import recorded, records_of
from threefold.features.undo.audit_trail import undo_action
from threefold.features.undo.records_results import UndoRequest
from threefold.features.undo.undo_words import command_words, with_options
from threefold.kernel.errors import Refused
from threefold.kernel.output.words import duration
from threefold.ui.web.undo import undo_routes
from threefold.ui.web.undo.backend import Json, RecordsBackend
from threefold.ui.web.undo.undo_routes import Handler, PageHost

_PATH: Final = "/records"
_FIRST_PERIOD: Final = urlencode({"since": "24 hours ago"})
_OF_VIEWERS: Final = ("", "/jobs/{job}", "/jobs/{job}/progress")


async def _answer(path: str, handler: Handler, visit: Visit) -> Response:
    host = _host(visit)
    if not path and not visit.request.query_params:
        return visit.redirect(f"{_PATH}?{_FIRST_PERIOD}")
    if not (visit.is_operator or path in _OF_VIEWERS):
        error = Refused("this page needs the operator's link", hint="`threefold console --link` prints it")
        return host.page("problem", 403, error=error)
    return await undo_routes.answer(partial(_apply, visit) if path.endswith("/apply") else handler, visit.request, host)


def _host(visit: Visit) -> PageHost:
    site = records_of(visit.console, visit.system)

    def render(template: str, context: Json, status: int) -> Response:
        return visit.page(template, status, **context, apply_entry=partial(_entry, visit))

    runner = site.of_operators if visit.is_operator else site.of_viewers
    host = PageHost(visit.base + _PATH, runner, {"name": visit.author}, render, read_only=not visit.is_operator)
    return replace(host, logins=runner) if visit.is_operator else host


async def _apply(visit: Visit, request: Request, host: PageHost, _: RecordsBackend) -> Response:
    name, preview = (await visit.fields()).get("name", "").strip(), request.path_params["job"]
    entry = _entry(visit, preview)
    if name != visit.system_name:
        return visit.redirect(f"{_PATH}/jobs/{preview}?wrong-name=1")
    runner = records_of(visit.console, visit.system).of_operators
    job = await runner.apply(preview, host.author, partial(recorded, visit.console, entry))
    return visit.redirect(f"{_PATH}/jobs/{job['id']}")


def _entry(visit: Visit, preview_id: str) -> ConsoleJob:
    """What the apply of a preview adds to the audit trail. Raises NotFound, Refused."""
    preview, request = records_of(visit.console, visit.system).of_operators.finished_preview(preview_id)
    database = getattr(preview.result, "database", "")
    words = with_options(
        command_words(request),
        *["--restore-files"] * request.restore_files,
        f"--database={database}",
        *([f"--role={preview.role}"] if preview.role else []),
        "--apply",
    )
    title = undo_action(request.transaction) if isinstance(request, UndoRequest) else f"restore in {request.table}"
    return ConsoleJob(
        visit.console.jobs.folder_of(visit.system_name, preview_id[:12]),
        "records",
        title[0].upper() + title[1:],
        ["records", *words],
        str(visit.system.config.absolute()),
        visit.author,
        visit.console.clock.now().isoformat(),
        takes=f"about as long as the preview, which took {duration(preview.seconds)}, or less",
        link=f"{_PATH}/applied",
    )


ROUTES = [
    route(SYSTEM + _PATH + path, partial(_answer, path, handler), method)
    for method, path, handler in undo_routes.ROUTES_WITH_LOGIN
]
