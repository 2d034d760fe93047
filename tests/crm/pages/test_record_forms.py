"""Forms of records and the query strings of lists."""

from __future__ import annotations

from uuid import UUID

import pytest

from threefold_crm.model import list_query
from threefold_crm.model.crm_errors import Invalid
from threefold_crm.model.record_types import RECORD_TYPES, RecordType
from threefold_crm.pages import list_urls, record_forms


@pytest.mark.parametrize("kind", RECORD_TYPES.values(), ids=lambda kind: kind.name)
def test_an_unchanged_form_changes_nothing(kind: RecordType) -> None:
    """For every record type: the texts of a form parse to the record's values, and count as unchanged."""
    fields = record_forms.editable(kind)
    row = {field.name: [] if field.default == () else field.default for field in fields}  # as the database has it
    texts = record_forms.texts_of(fields, row)
    assert record_forms.changed(fields, texts, record_forms.unpacked(record_forms.packed(texts))) == []
    given = [field for field in fields if not field.required]
    assert record_forms.values_of(given, texts) == {field.name: row[field.name] for field in given}


def test_only_edited_fields_count_and_line_ends_are_ignored() -> None:
    fields = record_forms.editable(RECORD_TYPES["tasks"])
    was = {"subject": "Call", "body": "one\ntwo"}
    typed = {"subject": "Call back", "body": "one\r\ntwo"}
    assert [field.name for field in record_forms.changed(fields, typed, was)] == ["subject"]


def test_amounts_may_use_a_comma_or_a_point() -> None:
    value = RECORD_TYPES["deals"].field("value_cents")
    assert (
        record_forms.value_of(value, {value.name: "1.299,50"})
        == record_forms.value_of(value, {value.name: "1299.5"})
        == 129_950
    )
    with pytest.raises(ValueError, match="amount"):
        record_forms.value_of(value, {value.name: "a lot"})


def test_all_invalid_fields_are_reported_together() -> None:
    with pytest.raises(Invalid) as caught:
        record_forms.values_of(RECORD_TYPES["deals"].fields, {"name": "", "value_cents": "x", "close_on": "soon"})
    assert caught.value.fields.keys() >= {"name", "value_cents", "close_on", "account_id"}


def test_invalid_stored_form_values_are_ignored() -> None:
    assert record_forms.unpacked("[1]") == record_forms.unpacked("{") == record_forms.unpacked("") == {}


def test_a_filter_form_becomes_a_list_query() -> None:
    kind = RECORD_TYPES["queries"]
    given = [
        ("q", ""), ("status.in", "new"), ("status.in", "open"), ("assignee_id", "none"), ("team_id", ""),
        ("ff", "subject"), ("fo", "contains"), ("fv", " red "), ("view", "x"), ("after", "y"),
    ]  # fmt: skip
    pairs = list_urls.pairs_of(given)
    assert pairs == [("status.in", "new,open"), ("assignee_id.empty", "true"), ("subject.contains", "red")]
    assert len(list_query.parse(kind, pairs).filters) == 3
    assert list_urls.pairs_of(pairs) == pairs, "the conversion is not idempotent"
    texts = [chip.text for chip in list_urls.chips(kind, "/l", pairs, {})]
    assert texts == ["Status is new or open", "Assignee is empty", "Subject contains red"]
    assert "status" not in list_urls.chips(kind, "/l", pairs, {})[0].without


def test_every_sort_column_is_sortable() -> None:
    for name, columns in list_urls.SORTED.items():
        for column in columns:
            assert list_query.unsortable(RECORD_TYPES[name], column) == ""


def test_every_preset_is_a_valid_query() -> None:
    me = UUID(int=1)
    for kind in RECORD_TYPES.values():
        for _, pairs in list_urls.presets(kind, me):
            assert list_query.parse(kind, pairs).filters
    assert [name for name, _ in list_urls.presets(RECORD_TYPES["tasks"], None)] == ["To do"]
