"""The import: choose a file, see its columns and the result of a check, import it, and undo it from the history.

The page of an import also asks for the meanings of values, and shows the finished records. The select
``mean.<column>.<value>`` has the position of the column, and that of the value in the column's counts.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from dataclasses import asdict
from typing import Any, Final
from uuid import UUID

from fastapi import APIRouter, Request, Response
from starlette.datastructures import UploadFile

from threefold.kernel.errors import ThreefoldError
from threefold_crm.crm_services import services_of
from threefold_crm.datalog import record_versions as history
from threefold_crm.exchange import (
    csv_reading,
    file_kinds,
    file_reading,
    import_choices,
    import_kinds,
    import_rules,
    imports,
    value_counts,
    value_questions,
)
from threefold_crm.exchange.import_choices import ImportChoices
from threefold_crm.exchange.import_plan import UNKNOWN_CURRENCY
from threefold_crm.exchange.ticket_import import INCOMPLETE
from threefold_crm.exchange.value_counts import NOTHING
from threefold_crm.exchange.value_questions import SurveyedColumn
from threefold_crm.model import opt_outs, permissions
from threefold_crm.model.crm_errors import Conflict, Invalid
from threefold_crm.model.record_types import RECORD_TYPES, FieldType, RecordType
from threefold_crm.pages.rendering import redirect_reply, render, to_response
from threefold_crm.pages.staff import error_alert, form_of, id_of, require_staff, text_fields
from threefold_crm.records import related
from threefold_crm.request_context import Connection, CurrentContext, Reply, RequestContext, Row, Tx

router = APIRouter(include_in_schema=False)
_MAX_LISTED: Final = 200
_HISTORY: Final = 20
_MAX_HISTORY: Final = 1_000
_WAIT_S: Final = 1.5  # a small file is finished by then, and the response shows the result
_MAX_FIELDS: Final = 70 * csv_reading.MAX_COLUMNS  # of the form: one for each column, and for each of its values
_UNANSWERED: Final = "?"
_DUPLICATE_OPTIONS: Final = {
    "skip": ("Skip the row", "The existing record stays as it is."),
    "update": ("Update the record", "The values of the row replace the existing ones."),
    "refuse": ("Report an error", "The row comes back in the file of bad rows."),
    "create": ("Create a duplicate", "Duplicates can be found and merged later."),
}
# For each option that the import may ask about: the question, and the label and the effect of each answer.
_QUESTIONS: Final = {
    import_rules.NAMELESS_ROWS: (
        "Rows with only an address or a number",
        {
            "continue": ("They continue the contact above", "That contact gets their numbers and opt-outs."),
            "separate": ("They are contacts of their own", "The opt-out of the contact above does not apply to them."),
        },
    ),
    import_rules.SHARED_ADDRESSES: (
        "Different names with one e-mail address",
        {
            "separate": (
                "They are different people",
                "Each is a contact. Choose this if in doubt: you can merge later.",
            ),
            "same": (
                "They are the same person",
                "The rows count as duplicates, and an opt-out applies to all of them.",
            ),
        },
    ),
}

_NAMED_VALUES: Final = {
    value_counts.EMPTY: "An empty cell",
    value_counts.DATE: "Any date",
    value_counts.OTHER: "Any other value",
}
_VERDICTS: Final = {"create": "New", "update": "Updated", "skip": "Exists; gets only the opt-out"}
# These fields are shown also if they are empty, so that a missing value is seen.
_ALWAYS_SHOWN: Final = ("email", "phone", "account_id", "contact_id", "close_on")


@router.get("/import")
async def start(request: Request, ctx: CurrentContext, kind: str = "", history: str = "") -> Response:
    return await _start(request, ctx, kind, whole_history=bool(history))


async def _start(
    request: Request,
    ctx: RequestContext,
    kind: str,
    error: ThreefoldError | None = None,
    *,
    whole_history: bool = False,
) -> Response:
    require_staff(ctx.actor)
    permissions.check(ctx.actor, permissions.Permission.BULK)
    async with ctx.read() as connection:
        recent = await imports.imports(connection, ctx.actor, _MAX_HISTORY if whole_history else _HISTORY)
        people = await related.titles(connection, {"users": {row["created_by"] for row in recent if row["created_by"]}})
    context = {
        "kinds": file_kinds.IMPORTED,
        "chosen": kind,
        "recent": recent,
        "has_more": not whole_history and len(recent) == _HISTORY,
        "people": people,
        "encodings": csv_reading.ENCODINGS,
        "max_bytes": csv_reading.MAX_BYTES,
        "max_rows": csv_reading.MAX_ROWS,
        "wrong": error_alert(error) if error else None,
    }
    return render(request, "employee/import_start.html", context, status=422 if error else 200)


@router.post("/import")
async def upload(request: Request, ctx: CurrentContext) -> Response:
    require_staff(ctx.actor)
    permissions.check(ctx.actor, permissions.Permission.BULK)
    form = await form_of(request)
    texts, file = text_fields(form), form.get("file")
    try:
        if not isinstance(file, UploadFile) or not file.filename:
            raise Invalid("no file selected", hint="choose a file first")
        return await _upload(request, ctx, file, texts)
    except Invalid as error:
        return await _start(request, ctx, texts.get("kind", ""), error)
    finally:
        await form.close()


async def _upload(request: Request, ctx: RequestContext, file: UploadFile, texts: Mapping[str, str]) -> Response:
    opened = await asyncio.to_thread(file_reading.open_file, file.file, texts.get("encoding", ""))
    stored: list[UUID] = []

    async def work(tx: Tx) -> Reply:
        row = await imports.upload(tx, kind, file.filename or "", opened)
        await imports.announce(tx, row["id"], "check", ImportChoices(options={"bad_rows": "skip", "confirm": "all"}))
        stored.append(row["id"])
        return redirect_reply(f"/import/{row['id']}")

    with opened.file:
        if texts.get("kind") in file_kinds.IMPORTED:
            kind = RECORD_TYPES[texts["kind"]]
        else:
            kind = await asyncio.to_thread(import_kinds.recognised, opened.sheet.header, opened.sample)
        reply = await ctx.write(work)
    for id_ in stored:
        await _begin(request, ctx, id_, "check")
    return to_response(reply)


async def _begin(request: Request, ctx: RequestContext, id_: UUID, action: str) -> None:
    await asyncio.wait({imports.start(services_of(request).run_import, ctx.actor, id_, action)}, timeout=_WAIT_S)


@router.get("/import/{record}")
async def import_page(request: Request, ctx: CurrentContext, record: str) -> Response:
    require_staff(ctx.actor)
    return await _import_page(request, ctx, id_of(record))


async def _import_page(
    request: Request,
    ctx: RequestContext,
    id_: UUID,
    error: ThreefoldError | None = None,
    sent: Mapping[str, str] | None = None,
) -> Response:
    """Render the page of one import, with its columns and questions or with its result.

    ``sent`` is a form that was refused with ``error``; its choices are shown again.
    """
    async with ctx.read() as connection:
        row = await imports.get(connection, ctx.actor, id_)
        is_open = row["status"] not in ("done", "cancelled") and not row["phase"]
        sample = await imports.preview(connection, ctx.actor, id_) if is_open else []
        shown = await _values_context(connection, row, sent or {}) if is_open else {}
        kept = (row["undo"] or {}).get("kept_records", [])[:_MAX_LISTED]
        reachable = (row["undo"] or {}).get("removed_opt_outs", [])[:_MAX_LISTED]
        ids = {UUID(each["id"]) for each in (*kept, *reachable)}
        titles = await related.titles(connection, dict.fromkeys({"contacts", *(each["kind"] for each in kept)}, ids))
    kind = RECORD_TYPES[row["kind"]]
    targets = {name: import_rules.title(field) for name, field in import_kinds.targets(kind).items()}
    points = import_kinds.open_points(row) if is_open else {}
    context = {
        **shown,
        "row": row,
        "kind": kind,
        "kinds": file_kinds.IMPORTED,
        "columns": _columns(row, sample, sent or {}) if is_open else [],
        "targets": targets,
        "api_only": import_rules.API_ONLY,
        "losses": [fault["what"] for fault in row["faults"] if (fault["row"], fault["column"]) == (0, INCOMPLETE)],
        "questions": _QUESTIONS,
        "doubts": {
            each["column"]: each["what"] for each in row["faults"] if not each["row"] and each["column"] in _QUESTIONS
        },
        "asks_currency": asdict(UNKNOWN_CURRENCY) in row["faults"],
        "points": [
            f"{what.capitalize()}." if name == "kind" else f"{targets[name].removesuffix(' in cents')}: {what}."
            for name, what in points.items()
        ],
        "is_other_kind": "kind" in points,
        "right_kind": file_kinds.record_type(import_kinds.other_kind(row)),
        "policies": {
            key: text for key, text in _DUPLICATE_OPTIONS.items() if (kind.name, key) != ("products", "create")
        },
        "choices": {"duplicates": row["duplicates"], **row["options"], **(sent or {})},
        "max_listed": _MAX_LISTED,
        "kept": [{**each, "title": titles.get(UUID(each["id"]), "")} for each in kept],
        "reachable": [
            {**each, "title": titles.get(UUID(each["id"]), ""), "removed": map(opt_outs.LABELS.get, each["fields"])}
            for each in reachable
        ],
        "wrong": _alert(error, targets) if error else None,
    }
    block = "import_body" if request.method == "POST" else ""
    return render(request, "employee/import.html", context, status=422 if error else 200, block=block)


def _alert(error: ThreefoldError, targets: Mapping[str, str]) -> dict[str, Any]:
    fields = error.fields if isinstance(error, Invalid) else {}
    details = " ".join(f"{targets.get(name, name.capitalize())}: {what}." for name, what in fields.items())
    return error_alert(error) | ({"hint": details} if details else {})


def _columns(row: Row, sample: Sequence[Sequence[str]], sent: Mapping[str, str]) -> list[dict[str, Any]]:
    return [
        {
            **column,
            "at": at,
            "label": import_rules.column_label(row["header"], at),
            "cells": [cells[at][:60] for cells in sample if cells[at].strip()][:3],
            "chosen": sent.get(f"map.{at}", _UNANSWERED if column["question"] else column["field"]),
        }
        for at, column in enumerate(row["columns"])
    ]


def _choices(row: Row, texts: Mapping[str, str], meanings: Mapping[str, Mapping[str, str]]) -> ImportChoices:
    """Read the user's choices from the form of an import.

    The form's ``map.<number>`` is the field for a column; an empty value skips the column.
    """
    chosen = [texts.get(f"map.{at}", _UNANSWERED) for at in range(len(row["header"]))]
    return ImportChoices(
        columns=[None if each == _UNANSWERED else each for each in chosen],
        duplicates=texts.get("duplicates"),
        options={name: texts[name] for name in import_kinds.OPTIONS if texts.get(name)},
        kind=texts["kind"] if texts.get("kind") in file_kinds.IMPORTED else None,
        meanings=meanings,
    )


async def _act(request: Request, ctx: RequestContext, record: str, action: str) -> Response:
    id_ = id_of(record)
    require_staff(ctx.actor)
    texts = text_fields(await request.form(max_files=0, max_fields=_MAX_FIELDS))
    begun: list[str] = []

    async def work(tx: Tx) -> Reply:
        before = await imports.get(tx.connection, tx.actor, id_)
        meanings = await _chosen_meanings(tx.connection, before, texts)
        row = await imports.announce(tx, id_, action, _choices(before, texts, meanings))
        needs_preview = action == "run" and (row["kind"] != before["kind"] or import_kinds.open_faults(row))
        begun.append("check" if needs_preview else action)
        return Reply(204)

    try:
        await ctx.write(work)
    except (Invalid, Conflict) as error:
        return await _import_page(request, ctx, id_, error, texts)
    for each in begun:
        await _begin(request, ctx, id_, each)
    return await _import_page(request, ctx, id_)


@router.post("/import/{record}/check")
async def check(request: Request, ctx: CurrentContext, record: str) -> Response:
    """Check the file without writing."""
    return await _act(request, ctx, record, "check")


@router.post("/import/{record}/run")
async def run(request: Request, ctx: CurrentContext, record: str) -> Response:
    return await _act(request, ctx, record, "run")


@router.post("/import/{record}/undo")
async def undo(request: Request, ctx: CurrentContext, record: str) -> Response:
    return await _act(request, ctx, record, "undo")


@router.post("/import/{record}/cancel")
async def cancel(request: Request, ctx: CurrentContext, record: str) -> Response:
    id_ = id_of(record)
    require_staff(ctx.actor)
    await request.form(max_files=0, max_fields=_MAX_FIELDS)

    async def work(tx: Tx) -> Reply:
        await imports.cancel(tx, id_)
        return redirect_reply("/import", "Import cancelled. The file was deleted.")

    return to_response(await ctx.write(work))


async def _values_context(connection: Connection, row: Row, sent: Mapping[str, str]) -> dict[str, Any]:
    """Return the template's values for an import that is not finished. ``sent``: a form that was refused."""
    columns = [] if import_kinds.is_refused_kind(row) else await _value_columns(connection, row)
    kind = RECORD_TYPES[row["kind"]]
    return {
        "asked_columns": [each for each in columns if each.is_asked],
        "other_columns": [each for each in columns if not each.is_asked],
        "has_open_values": bool(import_kinds.open_values(row)),
        "meaning_labels": value_questions.MEANINGS,
        "named_values": _NAMED_VALUES,
        "sent": sent,
        "records": [_finished(kind, each) for each in await imports.finished_records(connection, row["id"])],
    }


async def _value_columns(connection: Connection, row: Row) -> list[SurveyedColumn]:
    survey = await import_choices.with_remembered(connection, await import_choices.survey_of(connection, row))
    return await asyncio.to_thread(value_questions.value_columns, survey)


def _finished(kind: RecordType, record: Row) -> dict[str, Any]:
    """Prepare a record for the macros of values.html. A linked record has only its name, because it may not exist."""
    names = {field.name for field in kind.fields if field.type is FieldType.ID}
    values = history.python_values(kind, {name: each for name, each in record["values"].items() if name not in names})
    values = record["values"] | values
    hidden = (kind.title, *opt_outs.SOURCE_FIELDS.values())
    fields = [
        field
        for field in (*kind.fields, kind.field("created_at"))
        if field
        and field.name in values
        and field.name not in hidden
        and (values[field.name] or field.name in _ALWAYS_SHOWN or field.type is FieldType.CENTS)
    ]
    return {"row": record["row"], "verdict": _VERDICTS[record["verdict"]], "record": values, "fields": fields}


async def _chosen_meanings(connection: Connection, row: Row, texts: Mapping[str, str]) -> dict[str, dict[str, str]]:
    """Return the meanings that a form gives, by the label of the column and the value."""
    if texts.get("kind", row["kind"]) != row["kind"] or not any(name.startswith("mean.") for name in texts):
        return {}
    found = {}
    for column in await _value_columns(connection, row):
        chosen = {
            each.value: meaning
            for place, each in enumerate(column.values)
            if (meaning := texts.get(f"mean.{column.at}.{place}"))
        }
        old = row["columns"][column.at]["field"]
        new = texts.get(f"map.{column.at}", old)
        says_something = bool(set(chosen.values()) - {NOTHING})
        if new == old or (new in import_rules.OPT_OUTS and not old and says_something):
            found[column.column] = chosen
    return found
