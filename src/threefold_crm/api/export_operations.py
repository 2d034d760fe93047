"""CSV exports: streams all records of a filtered and sorted list."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from typing import Annotated, Final

from fastapi import Response
from pydantic import BeforeValidator, WithJsonSchema
from starlette.responses import StreamingResponse

from threefold_crm.api import params, request_parsing
from threefold_crm.api.operation_types import Call, Operation, Param, SuccessResponse, operation
from threefold_crm.exchange import exports
from threefold_crm.model import list_query, permissions
from threefold_crm.model.crm_errors import Invalid
from threefold_crm.model.list_query import ListQuery
from threefold_crm.model.record_types import COMMON_FIELDS, RECORD_TYPES, RecordType

MEDIA: Final = "text/csv; charset=utf-8"
_PAGE_PARAMETERS: Final = ("after", "before", "limit")
BOM: Final = Param(
    "bom",
    "Start the file with a byte order mark. Some spreadsheet programs need it to recognise UTF-8.",
    params.YesNo,
    default=False,
)


async def _rows(
    call: Call, kind: RecordType, asked: ListQuery, columns: Sequence[str], *, bom: bool
) -> AsyncIterator[bytes]:
    """Yield the pieces of the CSV file. One database connection is held until the last piece."""
    async with call.ctx.read() as connection:
        async for piece in exports.export(connection, call.ctx.actor, kind, asked, columns, bom=bom):
            yield piece


def _columns(kind: RecordType) -> Param:
    """Return the query parameter that selects the exported fields of a record type."""
    names = [field.name for field in (*COMMON_FIELDS, *kind.fields)]
    about = "The fields to export, in order. Default: the id and all fields that an import accepts."
    schema = {"type": "array", "items": {"type": "string", "enum": names}, "uniqueItems": True, "minItems": 1}
    columns = Annotated[list[str], BeforeValidator(lambda text: text.split(",")), WithJsonSchema(schema)]
    return Param("columns", about, columns, listed=True)


def _export_operation(kind: RecordType) -> Operation:
    of_list = [param for param in params.of_list(kind) if param.name not in _PAGE_PARAMETERS]
    own = (_columns(kind), BOM)
    names = {param.name for param in own}

    @operation(
        "GET",
        f"/exports/{kind.name}.csv",
        name=f"export{kind.one.capitalize()}",
        summary=f"Export {kind.name} as CSV",
        about="Cells that a spreadsheet program would read as a formula or change, such as 007, "
        "start with an apostrophe.",
        tag="exports",
        needs=permissions.Permission.EXPORT,
        kind=kind.name,
        params=(*of_list, *own),
        own_query=True,
        responses=(
            SuccessResponse(
                200,
                "The file.",
                headers=("Content-Disposition", "X-Content-Type-Options"),
                media=MEDIA,
                schema={"type": "string"},
            ),
        ),
    )
    async def export_records(call: Call) -> Response:
        if invalid := [name for name, _ in call.pairs if name in _PAGE_PARAMETERS]:
            raise Invalid("an export has no pages", dict.fromkeys(invalid, "is not supported; use filters"))
        query = request_parsing.query([pair for pair in call.pairs if pair[0] in names], own)
        asked = list_query.parse(kind, [pair for pair in call.pairs if pair[0] not in names])
        if asked.deleted:
            permissions.check(call.ctx.actor, permissions.Permission.HISTORY, kind.name)
        columns = exports.columns_of(kind, query["columns"] or ())
        rows = _rows(call, kind, asked, columns, bom=query["bom"])
        head = await anext(rows)  # raises errors before the response starts

        async def whole() -> AsyncIterator[bytes]:
            yield head
            async for piece in rows:
                yield piece

        call.ctx.audit_action(
            "exported", kind.name, query="&".join(f"{name}={value}" for name, value in call.pairs)[:500]
        )
        headers = {
            "Content-Disposition": f'attachment; filename="{kind.name}.csv"',
            "X-Content-Type-Options": "nosniff",
        }
        return StreamingResponse(whole(), headers=headers, media_type=MEDIA)

    return export_records


OPERATIONS: Final = tuple(_export_operation(kind) for kind in RECORD_TYPES.values())
