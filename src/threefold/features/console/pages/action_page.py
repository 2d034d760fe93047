"""The pages of an action: its preview, its start as a job, and the progress and result of that job.

The browser sends only fields: the console makes the command. The list of the jobs is the system's audit trail.
"""

from __future__ import annotations

import hashlib
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

from starlette.responses import Response

from threefold.features.console.actions.action import ConsoleAction, Fields, Preview
from threefold.features.console.actions.all_actions import ACTIONS
from threefold.features.console.console_visit import SYSTEM, Visit, route
from threefold.features.console.jobs.job_record import ID, ConsoleJob, command_text
from threefold.kernel.errors import BadInput, NotFound, Refused, ThreefoldError

_OWN_FIELDS = ("job", "shown", "name", "consent")

_PAGE_SIZE: Final = 50


@dataclass(frozen=True, slots=True)
class _Prepared:
    action: ConsoleAction
    fields: Fields
    preview: Preview
    config: Path

    @property
    def command(self) -> str:
        return command_text(list(self.preview.arguments), str(self.config))

    @property
    def digest(self) -> str:
        """Of what the operator agrees to."""
        agreed = self.command, self.preview.needs_name, self.preview.agreed
        return hashlib.sha256(ascii(agreed).encode()).hexdigest()[:16]

    @property
    def hidden(self) -> Fields:
        own = {name: value for name, value in self.fields.items() if name not in _OWN_FIELDS}
        return {**own, **self.preview.fields, "job": self.fields["job"], "shown": self.digest}


async def _preview(visit: Visit) -> Response:
    fields = await visit.fields() | {"job": visit.console.clock.new_id()[:12]}
    return _page(visit, await _prepare(visit, fields))


async def _start(visit: Visit) -> Response:
    """The form has the job's id, so a second click finds the job of the first."""
    fields, jobs = await visit.fields(), visit.console.jobs
    if not ID.fullmatch(job_id := fields.get("job", "")):
        raise BadInput("the form is incomplete", hint="start the action from its preview")
    if jobs.find(visit.system_name, job_id) is None:
        prepared = await _prepare(visit, fields)
        if jobs.find(visit.system_name, job_id) is None:
            if prepared.preview.refusal:
                return _page(visit, prepared, status=409)
            if error := _objection(visit, prepared):
                return _page(visit, prepared, error, 422)
            jobs.start(_job(visit, prepared))
    return visit.redirect(f"/jobs/{job_id}")


async def _prepare(visit: Visit, fields: Fields) -> _Prepared:
    action = ACTIONS.get(visit.request.path_params["action"])
    if action is None:
        raise NotFound("action not found", hint="check the address")
    preview = await action.prepare(visit, fields)
    if other := _running_in_group(visit, action):
        busy = Refused(f"another job is running: {other.title}", hint="wait for its end; it is listed under Jobs")
        preview = replace(preview, refusal=busy)
    return _Prepared(action, fields, preview, visit.system.config.absolute())


def _running_in_group(visit: Visit, action: ConsoleAction) -> ConsoleJob | None:
    names = {each.name for each in ACTIONS.values() if (each.group or each.name) == (action.group or action.name)}
    running = visit.console.jobs.running(visit.system_name)
    return next((job for job in running if job.action in names and ACTIONS[job.action].blocks_group(job)), None)


def _objection(visit: Visit, prepared: _Prepared) -> ThreefoldError | None:
    if prepared.fields.get("shown") != prepared.digest:
        return Refused("nothing was started: the situation has changed", hint="read the new preview below")
    if prepared.preview.consent and not prepared.fields.get("consent"):
        return BadInput("nothing was started: the possible loss is not accepted", hint="tick the box to accept it")
    if prepared.preview.needs_name and prepared.fields.get("name", "").strip() != visit.system_name:
        return BadInput("nothing was started: the name does not match", hint=f"type `{visit.system_name}`")
    return None


def _job(visit: Visit, prepared: _Prepared) -> ConsoleJob:
    preview, console = prepared.preview, visit.console
    return ConsoleJob(
        console.jobs.folder_of(visit.system_name, prepared.fields["job"]),
        prepared.action.name,
        preview.title,
        list(preview.arguments),
        str(prepared.config),
        visit.author,
        console.clock.now().isoformat(),
        preview.takes,
        prepared.action.runs_to_end,
        dict(preview.facts),
    )


def _page(visit: Visit, prepared: _Prepared, error: ThreefoldError | None = None, status: int = 200) -> Response:
    return visit.page("preview.html", status, prepared=prepared, preview=prepared.preview, error=error)


async def _list_jobs(visit: Visit) -> Response:
    jobs, before = visit.console.jobs.of_system(visit.system.name), visit.request.query_params.get("before")
    jobs = [job for job in jobs if not before or job.started < before]
    more = jobs[_PAGE_SIZE - 1].started if len(jobs) > _PAGE_SIZE else ""
    template = "jobs_list.html" if "x-part" in visit.request.headers else "jobs.html"
    return visit.page(template, jobs=jobs[:_PAGE_SIZE], more=more, before=before, now=visit.console.clock.now())


async def _show_job(visit: Visit) -> Response:
    job = _requested_job(visit)
    action = ACTIONS.get(job.action)
    return visit.page("job.html", **_job_context(visit, job), back=action.page if action else "/jobs")


async def _progress(visit: Visit) -> Response:
    context = _job_context(visit, _requested_job(visit))
    if context["end"]:
        visit.system.expire()
    return Response(headers={"x-reload": "1"}) if context["end"] else visit.page("job_progress.html", **context)


async def _cancel(visit: Visit) -> Response:
    job = _requested_job(visit)
    visit.console.jobs.cancel(job)
    return visit.redirect(f"/jobs/{job.id}")


def _requested_job(visit: Visit) -> ConsoleJob:
    return visit.console.jobs.get(visit.system.name, visit.request.path_params["job"])


def _job_context(visit: Visit, job: ConsoleJob) -> dict[str, Any]:
    end = job.end()  # before the output, which is complete then
    return {"job": job, "end": end, "output": job.output(), "seconds": job.seconds(visit.console.clock.now())}


ROUTES = [
    route(f"{SYSTEM}/actions/{{action}}", _preview),
    route(f"{SYSTEM}/actions/{{action}}", _start, "POST"),
    route(f"{SYSTEM}/jobs", _list_jobs),
    route(f"{SYSTEM}/jobs/{{job}}", _show_job),
    route(f"{SYSTEM}/jobs/{{job}}/progress", _progress),
    route(f"{SYSTEM}/jobs/{{job}}/cancel", _cancel, "POST"),
]
