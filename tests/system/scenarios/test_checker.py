"""The checker detects each kind of error, and reports none in a correct run."""

from __future__ import annotations

import json
from typing import Any

import pytest

from tests.system.scenarios.checker import Content, Ledger, check


def _ledger(*lines: dict[str, Any]) -> Ledger:
    ledger = Ledger()
    ledger.add("".join(json.dumps(line) + "\n" for line in lines))
    return ledger


def _append(item: str, at: float, position: int, *, key: int = 1, timeline: int = 1, acked: bool = True) -> list[dict]:
    lines = [{"try": item, "kind": "append", "to": key, "at": at}]
    if acked:
        lines.append({"ack": item, "position": position, "timeline": timeline, "site": f"site{timeline}", "at": at + 1})
    return lines


GOOD = [
    *_append("a-1", 1, 1),
    *_append("a-2", 3, 2),
    *_append("a-3", 5, 3, acked=False),
    *_append("a-4", 10, 4, timeline=2),
    {"try": "a-5", "kind": "transfer", "to": [1, 2, 30], "at": 12},
    {"ack": "a-5", "position": 0, "timeline": 2, "site": "site2", "at": 13},
]
ENTRIES = [(1, 1, "a-1"), (1, 2, "a-2"), (1, 3, "a-3"), (1, 4, "a-4")]
TRANSFERS = [("a-5", 1, 2, 30)]
BALANCES = {1: 70, 2: 130}


def test_correct_run_has_no_errors() -> None:
    assert check(_ledger(*GOOD), Content(ENTRIES, TRANSFERS, BALANCES), balance=100) == []


def test_truncated_last_line_is_ignored() -> None:
    ledger = _ledger(*GOOD)
    ledger.add('{"ack": "a-9", "posi')
    assert "a-9" not in ledger.acked


@pytest.mark.parametrize(
    ("content", "word"),
    [
        (Content([e for e in ENTRIES if e[2] != "a-2"], TRANSFERS, BALANCES), "lost"),
        (Content(ENTRIES, [], {1: 100, 2: 100}), "lost"),
        (Content([*ENTRIES, (1, 5, "a-1")], TRANSFERS, BALANCES), "duplicated"),
        (Content(ENTRIES, TRANSFERS * 2, {1: 40, 2: 160}), "duplicated"),
        (Content([*ENTRIES, (1, 5, "b-1")], TRANSFERS, BALANCES), "never sent"),
        (Content([(1, 1, "a-2"), (1, 2, "a-1"), *ENTRIES[2:]], TRANSFERS, BALANCES), "wrong position"),
        (Content([*ENTRIES[:3], (2, 4, "a-4")], TRANSFERS, BALANCES), "wrong position"),
        (Content(ENTRIES, TRANSFERS, {1: 100, 2: 130}), "balances"),
    ],
)
def test_each_error_is_detected(content: Content, word: str) -> None:
    assert any(word in error for error in check(_ledger(*GOOD), content, balance=100))


def test_entry_after_a_newer_one_is_detected() -> None:
    ledger = _ledger(*_append("a-1", 1, 2), *_append("b-1", 5, 1, acked=False))
    assert any(
        "follow one" in error for error in check(ledger, Content([(1, 1, "b-1"), (1, 2, "a-1")], [], {}), balance=0)
    )


def test_two_active_sites_are_detected_even_if_nothing_is_lost() -> None:
    ledger = _ledger(*_append("a-1", 1, 1, timeline=2), *_append("b-1", 5, 1, key=2))
    content = Content([(1, 1, "a-1"), (2, 1, "b-1")], [], {})
    assert any("two sites" in error for error in check(ledger, content, balance=0))


def test_late_reply_is_not_a_second_active_site() -> None:
    ledger = _ledger(*_append("a-1", 3, 1, timeline=2), *_append("b-1", 3.5, 1, key=2))
    assert check(ledger, Content([(1, 1, "a-1"), (2, 1, "b-1")], [], {}), balance=0) == []
