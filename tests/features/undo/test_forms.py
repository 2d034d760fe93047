"""The fields of the pages that take back a change, and the addresses of their server."""

from __future__ import annotations

from dataclasses import asdict
from datetime import UTC, datetime

import pytest

from threefold.features.undo.records_results import WRITES, RestoreRequest, RowOutcome, TableReport, UndoRequest
from threefold.features.undo.web.form_queries import parse_query
from threefold.kernel.errors import BadInput
from threefold.kernel.network.loopback import is_loopback
from threefold.ui.web.undo.job_view import message_parts, outcome_groups
from threefold.ui.web.web_server import listen_on_loopback

NOW = datetime(2026, 3, 1, 12, 0, tzinfo=UTC)


def test_a_typed_time_is_in_the_browsers_zone() -> None:
    fields = {"table": "t", "keys": "7", "to": "14:05", "zone": "Asia/Karachi"}
    assert parse_query("restore", fields, NOW) == RestoreRequest("t", ("7",), NOW.replace(hour=9, minute=5))


def test_a_local_time_that_occurs_twice_is_refused() -> None:
    fields = {"table": "t", "keys": "7", "to": "2025-10-26 02:30", "zone": "Europe/Berlin"}
    with pytest.raises(BadInput, match="ambiguous"):
        parse_query("restore", fields, NOW)
    assert parse_query("restore", fields | {"to": "2025-10-26 02:30+01:00"}, NOW)


def test_keys_are_separated_by_line_breaks_outside_quotes() -> None:
    fields = {"transaction": " 812 ", "table": "t", "keys": '7,DE\n\n8,"a\nb"\n', "remove_created": "true"}
    assert parse_query("undo", fields, NOW) == UndoRequest(812, "t", ("7,DE", '8,"a\nb"'), remove_created=True)


@pytest.mark.parametrize(
    ("kind", "fields", "message"),
    [
        ("undo", {}, "is required"),
        ("undo", {"transaction": "²"}, "must be a number"),
        ("undo", {"transaction": "9" * 5000}, "must be a number"),
        ("undo", {"transaction": "8", "key": "7"}, "unknown field"),
        ("undo", {"transaction": "8", "apply": "true"}, "unknown field"),
        ("undo", {"transaction": "8", "remove_created": "false"}, "invalid remove_created"),
        ("restore", {"table": "t", "keys": "\n", "to": "10:00"}, "is required"),
        ("undo", {"transaction": "8", "rows": "0"}, "invalid rows"),
        ("find", {"text": "a\0", "at": "10:00"}, "NUL"),
        ("changes", {"since": "10:00", "zone": "Europe"}, "unknown time zone"),
    ],
)
def test_invalid_fields_are_explained(kind: str, fields: dict[str, str], message: str) -> None:
    with pytest.raises(BadInput, match=message) as error:
        parse_query(kind, fields, NOW)
    assert error.value.hint


@pytest.mark.parametrize("outcome", RowOutcome)
def test_the_pages_show_every_outcome(outcome: RowOutcome) -> None:
    (group,) = outcome_groups(asdict(TableReport("t", **{outcome: 3})), applied=False)
    assert (group["count"], group["writes"]) == (3, outcome in WRITES)


def test_messages_mark_commands_and_times_and_keep_table_names() -> None:
    parts = message_parts("public.t begins at 2026-03-01T12:00:00.5Z; run `a b`")
    assert "".join(text for _, text in parts) == "public.t begins at 2026-03-01T12:00:00.5Z; run a b."
    assert [part for part in parts if part[0] != "text"] == [("time", "2026-03-01T12:00:00.5Z"), ("code", "a b")]


def test_only_loopback_names_are_accepted() -> None:
    assert all(map(is_loopback, ("localhost", "127.0.0.1:80", "[::1]:80")))
    assert not any(map(is_loopback, ("", "[", "[::]:80", "localhost.example", "127.0.0.1.example:80")))


@pytest.mark.parametrize("address", ["0.0.0.0:0", "8090", "127.0.0.1:70000"])
def test_the_server_refuses_other_addresses(address: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr("socket.create_server")
    with pytest.raises(BadInput, match="invalid address"):
        listen_on_loopback(address)
