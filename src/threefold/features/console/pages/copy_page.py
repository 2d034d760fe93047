"""The page of one copy: how to use it, and its start, stop and removal, which are in the audit trail."""

from __future__ import annotations

import asyncio
import shlex
from typing import Final

from starlette.responses import Response

from threefold.features.console.console_visit import SYSTEM, Visit, route
from threefold.features.console.jobs.job_record import ConsoleJob, End, State
from threefold.features.console.recovered_copies import HOST, RecoveredCopy, find_copy, login_of
from threefold.kernel.errors import NotFound

_VERBS: Final = ("start", "stop", "remove")


async def _show(visit: Visit) -> Response:
    copy, login = find_copy(visit, visit.request.path_params["copy"]), login_of(visit.system.settings)
    options = [f"--{'username' if name == 'user' else name}={value}" for name, value in login.items()]
    return visit.page(
        "copy_facts.html" if "x-part" in visit.request.headers else "copy.html",
        copy=copy,
        host=HOST,
        psql=shlex.join(["psql", f"--host={HOST}", f"--port={copy.port}", *options]),
        sets=sorted(copy.files.glob("*")),
    )


async def _change(visit: Visit) -> Response:
    copy, verb = find_copy(visit, visit.request.path_params["copy"]), visit.request.path_params["verb"]
    if verb not in _VERBS:
        raise NotFound("page not found", hint="check the address")
    console, link = visit.console, "/points" if verb == "remove" else f"/points/copies/{copy.id}"
    folder = console.jobs.folder_of(visit.system_name, console.clock.new_id()[:12])
    title, now = f"{verb.capitalize()} the copy {copy.id}", console.clock.now().isoformat()
    job = ConsoleJob(folder, f"{verb}-copy", title, [], str(visit.system.config), visit.author, now, link=link)
    state: State = "failed"
    with console.jobs.recording(job):
        try:
            await _carry_out(visit, copy, verb)
            state = "done"
        finally:
            job.save_end(End(state, console.clock.now().isoformat()))
    return visit.redirect(link)


async def _carry_out(visit: Visit, copy: RecoveredCopy, verb: str) -> None:
    if verb == "remove":
        await asyncio.to_thread(copy.remove)
        return
    server = await asyncio.to_thread(copy.server, visit.system.settings)
    if verb == "stop":
        await server.stop()
    elif not copy.runs:
        await server.start()


ROUTES = [
    route(f"{SYSTEM}/points/copies/{{copy}}", _show),
    route(f"{SYSTEM}/points/copies/{{copy}}/{{verb}}", _change, "POST"),
]
