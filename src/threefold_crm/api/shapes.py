"""Models that contain records: pages of lists, bulk requests and timelines."""

from __future__ import annotations

from datetime import datetime
from typing import Annotated, Any, Final, Literal
from uuid import UUID

from pydantic import Discriminator, create_model
from pydantic import Field as Constraint

from threefold_crm.api.models import (
    CHANGE,
    CREATE,
    MAX_INTEGER,
    READ,
    WHOLE,
    Id,
    RequestModel,
    ResponseModel,
)
from threefold_crm.model.record_types import RECORD_TYPES, RecordType

MAX_BULK_ITEMS: Final = 500
Version = Annotated[
    int, Constraint(ge=1, le=MAX_INTEGER, description="The version that the change is based on."), WHOLE
]
Next = Annotated[str | None, Constraint(description="The cursor for `after`; null on the last page.")]
Prev = Annotated[str | None, Constraint(description="The cursor for `before`; null on the first page.")]


def list_of(model: Any) -> Any:
    return list[model]


def page_of(kind: RecordType) -> type[ResponseModel]:
    """Generate the model of one page of a list of records."""
    fields: dict[str, Any] = {"items": (list_of(READ[kind.name]), ...), "next": (Next, ...), "prev": (Prev, ...)}
    return create_model(f"{kind.one.capitalize()}Page", __base__=ResponseModel, **fields)


def bulk_of(kind: RecordType) -> type[RequestModel]:
    """Generate the model of a bulk request: a list of records to create, change and delete."""
    name = kind.one.capitalize()
    new: dict[str, Any] = {"do": (Literal["create"], ...), "record": (CREATE[kind.name], ...)}
    change: dict[str, Any] = {
        "do": (Literal["change"], ...),
        "id": (Id, ...),
        "version": (Version, ...),
        "changes": (CHANGE[kind.name], ...),
    }
    delete: dict[str, Any] = {"do": (Literal["delete"], ...), "id": (Id, ...), "version": (Version, ...)}
    one: Any = (
        create_model(f"{name}BulkCreate", __base__=RequestModel, **new)
        | create_model(f"{name}BulkChange", __base__=RequestModel, **change)
        | create_model(f"{name}BulkDelete", __base__=RequestModel, **delete)
    )
    items = list_of(Annotated[one, Discriminator("do")])
    fields: dict[str, Any] = {"items": (items, Constraint(min_length=1, max_length=MAX_BULK_ITEMS))}
    return create_model(f"{name}Bulk", __base__=RequestModel, **fields)


class Done(ResponseModel):
    """The result of one item of a bulk request."""

    do: Literal["create", "change", "delete"]
    id: UUID
    version: int


class BulkDone(ResponseModel):
    items: list[Done]


PAGE: Final = {name: page_of(kind) for name, kind in RECORD_TYPES.items()}
BULK: Final = {name: bulk_of(kind) for name, kind in RECORD_TYPES.items()}


class Entry(ResponseModel):
    """One change in a record's timeline."""

    version: int
    op: Literal["create", "update", "delete"]
    at: datetime
    actor: UUID | None
    device: UUID | None
    actor_name: Annotated[
        str | None, Constraint(description="The user's name; null if the change was made directly in the database.")
    ]
    reason: str | None
    erased: bool
    changes: Annotated[
        dict[str, tuple[Any, Any]] | None,
        Constraint(description="Field: [old value, new value]. Null if the data was erased at the person's request."),
    ]


class Timeline(ResponseModel):
    items: list[Entry]
    next: Annotated[int | None, Constraint(description="The cursor for `after`; null on the last page.")]
