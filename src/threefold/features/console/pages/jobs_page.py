"""The audit trail of a system, and the progress and result of one job."""

from __future__ import annotations

from typing import Any, Final

from starlette.responses import Response

from threefold.features.console.actions.all_actions import ACTIONS
from threefold.features.console.console_visit import SYSTEM, Visit, route
from threefold.features.console.jobs.job_record import ConsoleJob

_PAGE_SIZE: Final = 50


async def _list(visit: Visit) -> Response:
    jobs, before = visit.console.jobs.of_system(visit.system.name), visit.request.query_params.get("before")
    jobs = [job for job in jobs if not before or job.started < before]
    more = jobs[_PAGE_SIZE - 1].started if len(jobs) > _PAGE_SIZE else ""
    template = "jobs_list.html" if "x-part" in visit.request.headers else "jobs.html"
    return visit.page(template, jobs=jobs[:_PAGE_SIZE], more=more, before=before, now=visit.console.clock.now())


async def _show(visit: Visit) -> Response:
    job = _job(visit)
    action = ACTIONS.get(job.action)
    return visit.page("job.html", **_context(visit, job), back=action.page if action else "/jobs")


async def _progress(visit: Visit) -> Response:
    context = _context(visit, _job(visit))
    if context["end"]:
        visit.system.expire()
    return Response(headers={"x-reload": "1"}) if context["end"] else visit.page("job_progress.html", **context)


async def _cancel(visit: Visit) -> Response:
    job = _job(visit)
    visit.console.jobs.cancel(job)
    return visit.redirect(f"/jobs/{job.id}")


def _job(visit: Visit) -> ConsoleJob:
    return visit.console.jobs.get(visit.system.name, visit.request.path_params["job"])


def _context(visit: Visit, job: ConsoleJob) -> dict[str, Any]:
    end = job.end()  # before the output, which is complete then
    return {"job": job, "end": end, "output": job.output(), "seconds": job.seconds(visit.console.clock.now())}


ROUTES = [
    route(f"{SYSTEM}/jobs", _list),
    route(f"{SYSTEM}/jobs/{{job}}", _show),
    route(f"{SYSTEM}/jobs/{{job}}/progress", _progress),
    route(f"{SYSTEM}/jobs/{{job}}/cancel", _cancel, "POST"),
]
