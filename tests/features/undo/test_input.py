"""Moments, table names and keys as users type them, and the audit file."""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime
from zoneinfo import ZoneInfo

import pytest
from hypothesis import given
from hypothesis import strategies as st

from threefold.features.undo.audit_trail import AuditFile
from threefold.features.undo.names import choose_table, key_text, parse_key, parse_moment
from threefold.features.undo.records_results import AuditEntry
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import BadInput

NOW = datetime(2026, 10, 25, 12, tzinfo=UTC)  # Berlin has left summer time this morning
BERLIN = ZoneInfo("Europe/Berlin")
TABLES = ["public.orders", "sales.orders", "public.Order", "public.order", 'Büro.a"b.c']


@pytest.mark.parametrize(
    ("text", "utc"),
    [
        ("10m", "25 11:50"),
        ("10 Minutes ago", "25 11:50"),
        ("an hour ago", "25 11:00"),
        ("1h30m", "25 10:30"),
        ("1,5\u00a0h", "25 10:30"),
        ("12:05", "25 11:05"),
        ("2:05 pm", "24 12:05"),
        ("11:00 UTC", "25 11:00"),
        ("yesterday 17:00", "24 15:00"),
        ("2026-10-24", "23 22:00"),
        ("24.10.2026 10:00", "24 08:00"),
        ("2026-10-24 10:00:00 UTC", "24 10:00"),
    ],
)
def test_moments(text, utc):
    assert f"{parse_moment(text, NOW, BERLIN):%d %H:%M}" == utc


@pytest.mark.parametrize("text", ["", "10", "3 months ago", "03/04/2026 10:00", "soon", "9" * 30 + "d"])
def test_unclear_moments_are_refused(text):
    with pytest.raises(BadInput):
        parse_moment(text, NOW, BERLIN)


@pytest.mark.parametrize(
    ("typed", "place"), [("SALES.Orders", 1), ('"Order"', 2), ("order", 3), ('"Büro"."a""b.c"', 4), ('a"b.c', 4)]
)
def test_table_names(typed, place):
    assert choose_table(typed, TABLES) == TABLES[place]


@pytest.mark.parametrize(
    ("typed", "hint"), [("orders", "public.orders or sales.orders"), ("sale.orders", "sales.orders?")]
)
def test_unclear_table_names_are_refused(typed, hint):
    with pytest.raises(BadInput) as refused:
        choose_table(typed, TABLES)
    assert hint in refused.value.hint


@given(st.lists(st.text(' ,"\n\\aä'), min_size=1, max_size=3))
def test_a_shown_key_can_be_typed(values):
    assert parse_key(key_text(values), "t", "abc"[: len(values)]) == tuple(values)


def test_the_audit_goes_on_after_a_line_that_a_crash_has_cut(tmp_path):
    audit, entry = AuditFile(tmp_path / "audit", SystemClock()), AuditEntry(NOW, "a\nb", "shop", "undo", 7, 1, False)
    audit.append(entry)
    with (tmp_path / "audit").open("a") as file:
        file.write('{"at": "20')
    audit.append(replace(entry, transaction=8))
    assert audit.read() == [replace(entry, transaction=8), entry]
