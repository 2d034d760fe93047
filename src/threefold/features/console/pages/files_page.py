"""The protected files: the sets, a folder in pages, a file's versions, and the download of a restored file."""

from __future__ import annotations

import os
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from itertools import islice
from typing import Any, Final
from urllib.parse import urlencode

from starlette.responses import FileResponse, Response

from threefold.features.console.catalogues import catalogues_of, path_of
from threefold.features.console.console_visit import SYSTEM, TEMPLATES, Visit, route
from threefold.features.console.jobs.job_record import ConsoleJob
from threefold.features.console.restored_files import KEPT_S, remove_restored, restored_file
from threefold.kernel.errors import Damaged, NotFound, Refused
from threefold.protect.files.restoring import browse
from threefold.protect.files.restoring.in_place import with_parents
from threefold.storage.files.catalogue import Catalogue
from threefold.storage.files.file_version import Version, shown
from threefold.storage.files.set_stores import stored_sets

_PAGE_SIZE: Final = 100
_MAX_PATHS_OF_SET: Final = 100_000  # counting them takes about a second
_MAX_PATHS_OF_FOLDER: Final = 500
TEMPLATES.globals.update(restored_file=restored_file, restored_kept_s=KEPT_S)


@dataclass(frozen=True, slots=True)
class _Place:
    """What a URL names. ``deleted``: only the deleted files, at any depth. ``start``: the page's first path."""

    set: str
    path: bytes
    deleted: bool
    start: bytes

    def query(self, path: bytes, **more: str) -> str:
        return urlencode({"set": self.set, "path": path.hex(), **more})

    def trail(self) -> list[tuple[str, bytes]]:
        """The name and path of the set, of each folder above, and of the entry."""
        return [(shown(each.rpartition(b"/")[2]) or self.set, each) for each in with_parents([self.path])]


async def _page(visit: Visit) -> Response:
    fields, name = await visit.fields(), visit.system.name
    path, typed = path_of(fields.get("path", "")), fields.get("from", "").encode(errors="replace")
    start = (path + b"/" + typed).lstrip(b"/") if typed else path_of(fields.get("start", ""))
    place = _Place(fields.get("set", ""), path, "deleted" in fields, start)
    if "x-part" not in visit.request.headers:
        jobs = visit.console.jobs.of_system(name) if visit.is_operator and not place.set else ()
        return visit.page("files.html", place=place, restored=list(filter(restored_file, jobs)))
    if not place.set:
        return visit.page("files_sets.html", sets=await _sets(visit))
    async with visit.system.parts() as parts:
        template, context = await catalogues_of(visit).read(parts, place.set, partial(_view, place))
    return visit.page(template, place=place, **context)


async def _sets(visit: Visit) -> list[tuple[browse.SetSummary, bool | None]]:
    """Each with whether its figures are complete; None if they are unknown."""
    configured, found = {each.name: each.path for each in visit.system.settings.files}, list[Any]()
    summary = partial(browse.summary, at=None, max_paths=_MAX_PATHS_OF_SET)
    async with visit.system.parts() as parts:
        for name in sorted({*configured, *await stored_sets(parts.stores)}):
            try:
                found.append(await catalogues_of(visit).read(parts, name, summary))
            except (Damaged, NotFound) as error:
                found.append((browse.SetSummary(name, configured.get(name, ""), incomplete=error.message), None))
    return found


def _view(place: _Place, catalogue: Catalogue) -> tuple[str, dict[str, Any]]:
    first, incomplete = browse.first(catalogue, place.path, None), catalogue.incomplete(catalogue.moment_at(None))
    if not browse.is_folder(first, place.path):
        versions = [_dated(catalogue, each) for each in reversed(catalogue.versions(place.path))]
        return "files_versions.html", {"versions": versions, "first": first, "incomplete": incomplete}
    if place.deleted:
        found = browse.deleted_entries(catalogue, place.path, None, start=place.start)
    else:
        found = browse.entries(catalogue, place.path, None, start=place.start, max_paths=_MAX_PATHS_OF_FOLDER)
    page = list(islice(found, _PAGE_SIZE))
    return "files_folder.html", {"entries": page, "next": next(found, None), "first": first, "incomplete": incomplete}


def _dated(catalogue: Catalogue, version: Version) -> tuple[Version, str, datetime | None, datetime]:
    """A version with the time that selects it, and with the start and the end of its interval."""
    at, after = browse.selecting_time(catalogue, version), browse.changed_after(catalogue, version)
    return version, at, after, browse.known_at(catalogue, version)


async def _download(visit: Visit) -> Response:
    visit.require_operator()
    if (file := restored_file(_job(visit))) is None:
        raise NotFound("restored file not found: it was removed", hint="restore it again")
    file.chmod(0o600)  # it has the mode of the original
    return FileResponse(file, media_type="application/octet-stream", filename=shown(os.fsencode(file.name)))


async def _remove(visit: Visit) -> Response:
    if (job := _job(visit)).end() is None:
        raise Refused("the restore is still running", hint="cancel its job")
    remove_restored(job)
    return visit.redirect("/files")


def _job(visit: Visit) -> ConsoleJob:
    return visit.console.jobs.get(visit.system.name, visit.request.path_params["job"])


ROUTES = [
    route(f"{SYSTEM}/files", _page),
    route(f"{SYSTEM}/files/restored/{{job}}", _download),
    route(f"{SYSTEM}/files/restored/{{job}}/remove", _remove, "POST"),
]
