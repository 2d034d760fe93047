"""The records service of one system inside the console: its jobs, their audit trail, and the API for the CRM."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from functools import partial
from pathlib import Path

from threefold.features.console.console_state import RunningConsole
from threefold.features.console.jobs.job_record import OUTPUT, ConsoleJob, End, Json, State
from threefold.features.console.shown_systems import ShownSystem
from threefold.features.undo.past.past_folders import remove_abandoned
from threefold.features.undo.records_results import WriteReport
from threefold.features.undo.records_service import RecordsService
from threefold.features.undo.undo_wiring import open_records, past_copies_folder
from threefold.features.undo.web import records_app
from threefold.features.undo.web.records_jobs import JobRunner, OnDemandService, RecordsJob, error_json
from threefold.kernel.errors import BadInput, ThreefoldError
from threefold.kernel.report import log_event
from threefold.protect.components import open_parts
from threefold.settings.sections.sections import load
from threefold.ui.web import web_server


class RecordsSite:
    """Viewers have their own jobs, so they neither see nor delay those of an operator."""

    def __init__(self, console: RunningConsole, system: ShownSystem, database: str | None = None) -> None:
        self.database = database
        self._console = console
        self._system = system
        self.of_operators, self.of_viewers = self._runner(), self._runner()

    def _runner(self) -> JobRunner:
        service, resources = OnDemandService(self._open), self._console.resources
        runner = JobRunner(service, self._console.clock, log_event, self.database)
        resources.push_async_callback(service.close)
        resources.push_async_callback(runner.stop)
        resources.callback(asyncio.create_task(runner.run_cleanup()).cancel)
        self._console.needs.append(runner.has_jobs)
        return runner

    @asynccontextmanager
    async def _open(self) -> AsyncIterator[RecordsService]:
        async with (
            open_parts(self._system.settings, opener=self._system.opener, verb="records") as parts,
            open_records(parts, self.database) as records,
        ):
            yield records


def records_of(console: RunningConsole, system: ShownSystem, database: str | None = None) -> RecordsSite:
    return console.kept(RecordsSite, system.name, partial(RecordsSite, console, system, database))


@contextmanager
def recorded(console: RunningConsole, entry: ConsoleJob, apply: RecordsJob) -> Iterator[None]:
    """Keep an apply in the audit trail, without the values of its rows."""
    with console.jobs.recording(entry):
        state: State = "interrupted"
        line: Json = {}
        try:
            yield
            state = "done"
            if isinstance(report := apply.result, WriteReport):
                rows = report.rows_written if report.applied else 0
                line = {"type": "result", "rows": rows, "new_transaction": report.new_transaction}
        except ThreefoldError as error:
            state, line = "failed", {**error_json(error), "type": "error"}
            raise
        finally:
            try:
                (entry.folder / OUTPUT).write_text(json.dumps(line))
                entry.save_end(End(state, console.clock.now().isoformat()))
            except (OSError, ThreefoldError) as error:  # the apply must not appear to have failed
                log_event("cannot record the end of a job", level="error", job=entry.id, reason=str(error))


def add_api(console: RunningConsole, database: str) -> None:
    """Answer the CRM at [records] listen, with the jobs and the past copy of the pages. Raises BadInput, Refused."""
    if console.several:
        raise BadInput("--with-records-api needs one system", hint="leave out --all")
    (system,) = console.systems.all()
    settings = system.settings
    if not (settings.records_token and database):
        hint = "see docs/reference/records-api.md"
        raise BadInput("[records] token and a database are required for --with-records-api", hint=hint)
    secrets = records_app.AccessSecrets(None, records_app.checked_token(settings.secret(settings.records_token)))
    api = records_app.create_app(
        records_of(console, system, database).of_operators, secrets, system=system.name, operator=""
    )
    listener = console.resources.enter_context(web_server.listen_on_loopback(settings.records_listen))
    console.also["the records API"] = lambda: web_server.serve_until_cancelled(api, listener.dup(), None)


async def remove_abandoned_copies(console: RunningConsole) -> None:
    """A killed console leaves the PostgreSQL of its past copy running."""
    configs = [each.config for each in console.systems.all()]
    removal = asyncio.create_task(asyncio.to_thread(_remove_abandoned, configs))
    console.needs.append(lambda: not removal.done())
    await removal


def _remove_abandoned(configs: list[Path]) -> None:
    folders = set()
    for config in configs:
        with suppress(ThreefoldError):  # its pages report invalid settings
            folders.add(past_copies_folder(load(config)))
    for folder in folders:
        remove_abandoned(folder)
