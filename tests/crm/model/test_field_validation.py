"""Validation of records and list queries, cursors, and the reconstruction of earlier versions."""

from __future__ import annotations

import json
from datetime import UTC, date, datetime
from typing import Any
from uuid import UUID

import pytest
from hypothesis import given
from hypothesis import strategies as st

from threefold.kernel.errors import BadInput, Damaged, NotFound
from threefold_crm.datalog import record_versions
from threefold_crm.model.crm_errors import Invalid
from threefold_crm.model.field_validation import nullable, parse_text, validate_change, validate_new, validate_value
from threefold_crm.model.list_query import Filter, ListQuery, PagePosition, decode_cursor, parse
from threefold_crm.model.record_types import COMMON_FIELDS, RECORD_TYPES, Field, FieldType, RecordType

AN_ID = "0199a3c2-7d10-7f3a-9c55-2f6f0d8a4b11"
ANYTHING = st.recursive(
    st.none() | st.booleans() | st.integers() | st.text(max_size=30) | st.floats() | st.uuids() | st.datetimes(),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=5), inner, max_size=3),
    max_leaves=5,
)


@given(st.sampled_from(list(RECORD_TYPES.values())), st.data())
def test_any_input_is_validated_or_refused_with_field_errors(kind: Any, data: st.DataObject) -> None:
    names = st.sampled_from([*(field.name for field in (*kind.fields, *COMMON_FIELDS)), "nonsense"])
    given_ = data.draw(st.dictionaries(names, ANYTHING, max_size=5))
    try:
        clean = validate_new(kind, given_)
    except Invalid as refused:
        named = bool(refused.fields)
    else:
        named = True
        _check_complete(kind, clean)
    assert named


def _check_complete(kind: RecordType, clean: dict[str, Any]) -> None:
    assert {field.name for field in kind.fields if not field.kept} <= clean.keys()
    for field in kind.fields:
        if field.name in clean and clean[field.name] is None:
            assert nullable(field)


@given(st.sampled_from(list(RECORD_TYPES.values())), st.data())
def test_any_list_query_is_parsed_or_refused(kind: Any, data: st.DataObject) -> None:
    names = [
        *(field.name for field in (*kind.fields, *COMMON_FIELDS)),
        "sort",
        "after",
        "limit",
        "q",
        "deleted",
        "nonsense",
    ]
    ops = ["", "", ".eq", ".ne", ".lt", ".ge", ".in", ".contains", ".starts", ".empty", ".x", "..", ".a.b"]
    name = st.builds(str.__add__, st.sampled_from(names), st.sampled_from(ops))
    params = data.draw(
        st.lists(st.tuples(name, st.text(max_size=20) | st.sampled_from(["true", AN_ID, "1"])), max_size=4)
    )
    try:
        query = parse(kind, params)
    except BadInput:
        return
    assert 1 <= query.limit <= 200
    assert kind.field(query.sort.removeprefix("-")) is not None


def test_a_query_string_is_parsed() -> None:
    contacts = RECORD_TYPES["queries"]
    query = parse(
        contacts,
        [
            ("status", "open"),
            ("priority.le", "2"),
            ("assignee_id.empty", "true"),
            ("contact_id.in", f"{AN_ID},{AN_ID}"),
            ("watchers.contains", AN_ID),
            ("sort", "-priority"),
            ("limit", "7"),
            ("q", " red light "),
        ],
    )
    assert query == ListQuery(
        (
            Filter("status", "eq", "open"),
            Filter("priority", "le", 2),
            Filter("assignee_id", "empty", True),
            Filter("contact_id", "in", (UUID(AN_ID), UUID(AN_ID))),
            Filter("watchers", "contains", UUID(AN_ID)),
        ),
        "-priority",
        None,
        7,
        text="red light",
    )
    with pytest.raises(Invalid) as refused:
        parse(
            contacts,
            [("status", "x"), ("limit", "0"), ("sort", "body"), ("nope", "1"), ("limit", "9"), ("body.lt", "")],
        )
    assert set(refused.value.fields) == {"status", "limit", "sort", "nope", "body.lt"}


@given(st.text(max_size=50))
def test_an_invalid_cursor_is_refused(text: str) -> None:
    with pytest.raises(BadInput):
        decode_cursor(text, "name")


@given(
    st.none() | st.text(alphabet=st.characters(exclude_characters="\0", exclude_categories=["Cs"])),
    st.uuids(),
    st.booleans(),
)
def test_a_cursor_is_decoded_for_its_own_sort_order_only(value: str | None, id_: UUID, at: bool) -> None:
    position = PagePosition("-name", value, id_, at)
    assert decode_cursor(position.encoded(), "-name") == position
    with pytest.raises(BadInput, match="sorted by"):
        decode_cursor(position.encoded(), "name")


@pytest.mark.parametrize(
    ("type_", "text", "value"),
    [
        (FieldType.CENTS, "12.5", 1250),
        (FieldType.CENTS, "12,05", 1205),
        (FieldType.INTEGER, "7", 7),
        (FieldType.BOOLEAN, "Yes", True),
        (FieldType.BOOLEAN, "", False),
        (FieldType.DATE, "2026-02-03", date(2026, 2, 3)),
        (FieldType.TIME, "2026-02-03T04:05:06+02:00", datetime(2026, 2, 3, 2, 5, 6, tzinfo=UTC)),
        (FieldType.IDS, f"{AN_ID}; {AN_ID}", [UUID(AN_ID)]),
        (FieldType.EMAIL, " A@Example.com ", "a@example.com"),
        (FieldType.TEXT, " x ", "x"),
        (FieldType.LONG, " x\n", " x\n"),
        (FieldType.ID, "", None),
    ],
)
def test_text_is_parsed_by_field_type(type_: FieldType, text: str, value: object) -> None:
    assert parse_text(Field("x", type_, maximum=10_000), text) == value


@pytest.mark.parametrize(
    ("type_", "value"),
    [
        (FieldType.TEXT, "a\0"),
        (FieldType.TEXT, "a\nb"),
        (FieldType.TEXT, "\ud800"),
        (FieldType.TEXT, "x" * 201),
        (FieldType.TEXT, 5),
        (FieldType.INTEGER, True),
        (FieldType.INTEGER, 1.0),
        (FieldType.INTEGER, 201),
        (FieldType.CENTS, -1),
        (FieldType.BOOLEAN, "true"),
        (FieldType.EMAIL, "a@b"),
        (FieldType.EMAIL, "a b@example.com"),
        (FieldType.ID, AN_ID.replace("-", "")),
        (FieldType.TIME, "2026-02-03T04:05:06"),
        (FieldType.TIME, "yesterday"),
        (FieldType.DATE, "2026-02-30"),
        (FieldType.CHOICE, "other"),
        (FieldType.IDS, [1]),
    ],
)
def test_invalid_values_are_refused(type_: FieldType, value: object) -> None:
    with pytest.raises(ValueError, match=r"^(must|contains|has|is) "):
        validate_value(Field("x", type_, choices=("one",)), value)


def test_dependent_fields_are_checked_together() -> None:
    task = {"subject": "x", "record_kind": "queries"}
    with pytest.raises(Invalid) as refused:
        validate_new(RECORD_TYPES["tasks"], task)
    assert "record_id" in refused.value.fields
    with pytest.raises(Invalid):
        validate_new(RECORD_TYPES["users"], {"full_name": "x", "email": "a@example.com", "role": "customer"})
    with pytest.raises(Invalid):
        validate_change(RECORD_TYPES["interactions"], {"request_id": AN_ID}, {"query_id": UUID(AN_ID)})


@given(st.lists(st.dictionaries(st.sampled_from("abc"), st.none() | st.integers() | st.text()), max_size=8))
def test_every_earlier_version_of_a_record_is_reconstructed(changes: list[dict[str, Any]]) -> None:
    states: list[dict[str, Any]] = [{"a": 0, "b": None, "c": "x", "version": 1}]
    entries: list[dict[str, Any]] = []
    for change in changes:
        before = states[-1]
        states.append({**before, **change, "version": before["version"] + 1})
        changed = {name: [before[name], value] for name, value in change.items() if before[name] != value}
        entries.insert(0, {"version": states[-1]["version"], "op": "update", "changes": changed})
    now = states[-1]
    for state in states:
        assert record_versions.at_version(now, entries, state["version"]) == state
    if entries and entries[0]["changes"]:
        name = next(iter(entries[0]["changes"]))
        with pytest.raises(Damaged):
            record_versions.walk_back({**now, name: "something else"}, entries[0])
    if entries:
        with pytest.raises(NotFound):
            record_versions.walk_back(now, {**entries[0], "changes": None})


def test_a_creation_is_recognised_without_columns_added_later() -> None:
    texts = list(record_versions.created_texts({"id": "1", "a": None, "b": "ä", "c": None, "d": None}))
    assert [list(json.loads(text)) for text in texts] == [["id", *"abcd"[:n]] for n in (4, 3, 2)]
