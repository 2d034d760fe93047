"""`threefold records`: finds a wrong change, and takes it back."""

from __future__ import annotations

from dataclasses import asdict, replace

from threefold.cli.records import records_view
from threefold.cli.records.options import FindOptions, HistoryOptions, RecordsRestoreOptions, UndoOptions
from threefold.cli.records.repeated_options import command_options
from threefold.cli.records.run_question import ask, local_moment
from threefold.cli.shared.common import user_at_host
from threefold.features.undo.records_results import Author, RestoreRequest, UndoRequest
from threefold.features.undo.undo_words import command_words
from threefold.kernel.errors import Refused
from threefold.kernel.machine.malloc import return_all_buffers


def undo(given: UndoOptions) -> None:
    request = UndoRequest(
        given.transaction,
        given.table,
        tuple(given.key or ()),
        given.remove_created,
        given.apply,
        given.rows,
        given.restore_files,
        local_moment(given.at) if given.at else None,
    )
    return_all_buffers()
    report = ask(given, lambda records, progress: records.undo(progress, request, Author(user_at_host())))
    lines = records_view.write_report(report, command_words(request), command_options(given), given.rows)
    given.output.result(asdict(report), *lines)


def find(given: FindOptions) -> None:
    moment = local_moment(given.at)
    found = ask(given, lambda records, progress: records.find(progress, given.text, moment, given.table, given.limit))
    given.output.result(asdict(found), *records_view.search_result(found, command_options(given)))


def history(given: HistoryOptions) -> None:
    moment = local_moment(given.since)
    found = ask(given, lambda records, progress: records.history(progress, given.table, given.key, moment))
    given.output.result(asdict(found), *records_view.row_history(found, command_options(given)))


def restore(given: RecordsRestoreOptions) -> None:
    request = RestoreRequest(
        given.table,
        tuple(given.keys),
        local_moment(given.to),
        given.apply,
        given.rows,
        given.restore_files,
        given.confirm,
    )
    return_all_buffers()
    report = ask(given, lambda records, progress: records.restore(progress, request, Author(user_at_host())))
    words = command_words(replace(request, confirm=report.code))
    given.output.result(asdict(report), *records_view.write_report(report, words, command_options(given), given.rows))
    if given.apply and not report.applied:
        raise Refused("nothing was changed", hint=f"read this preview, then apply it with --confirm {report.code}")
