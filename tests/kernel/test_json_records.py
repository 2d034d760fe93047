"""Records and their JSON: each release reads what the others have written."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import MISSING, dataclass, field, fields, replace
from datetime import UTC, datetime, timedelta
from enum import Enum
from pathlib import Path
from random import Random
from typing import Any, Literal

import pytest

from threefold.kernel.lsn import Lsn
from threefold.kernel.parsing.json_records import (
    AsStored,
    Mandatory,
    NotStored,
    TextLsn,
    dump_record,
    from_json,
    load_record,
    refuse_later_fields,
    to_json,
)

SEEDS = range(20)


class Colour(Enum):
    RED = "red"
    NONE = ""


@dataclass(frozen=True)
class Note:
    text: str


@dataclass(frozen=True)
class Pair:
    numbers: tuple[int, float]


@dataclass(frozen=True)
class Tree:
    at: datetime
    beat: Mandatory[int] = 0
    colour: Colour = Colour.NONE
    stage: Literal["began", "over"] = "began"
    start: Lsn | None = None
    stop: TextLsn = Lsn(0)  # noqa: RUF009 - immutable
    folder: Path | None = None
    keys: frozenset[str] = frozenset()
    parts: Sequence[Note | Pair] = ()
    by_line: Mapping[int, list[Note]] = field(default_factory=dict)
    names: AsStored[Sequence[str]] = ()
    children: tuple[Tree, ...] = ()
    key: NotStored[str] = ""


def random_tree(random: Random, depth: int = 2) -> Tree:
    def text() -> str:
        return "".join(random.choices('a"\\\n/\u00e4\U0001f600', k=random.randrange(4)))

    def some() -> range:
        return range(random.randrange(3))

    return Tree(
        at=datetime(2026, 1, 1, tzinfo=UTC) + timedelta(microseconds=random.randrange(10**14)),
        beat=random.randrange(2**64),
        colour=random.choice(list(Colour)),
        stage=random.choice(["began", "over"]),
        start=random.choice([None, Lsn(0), Lsn(random.randrange(2**64))]),
        stop=Lsn(random.randrange(2**64)),
        folder=random.choice([None, Path("/srv", text())]),
        keys=frozenset(text() for _ in some()),
        parts=tuple(random.choice([Note(text()), Pair((random.randrange(9), random.random()))]) for _ in some()),
        by_line={random.randrange(9): [Note(text()) for _ in some()] for _ in some()},
        names=[text() for _ in some()],
        children=tuple(random_tree(random, depth - 1) for _ in some()) if depth else (),
    )


def of_later_release(record: dict[str, Any]) -> dict[str, Any]:
    parts = [{**each, "later": 1} for each in record["parts"]]
    return {
        **record,
        "later": [{}],
        "parts": parts,
        "children": [of_later_release(each) for each in record["children"]],
    }


@pytest.mark.parametrize("seed", SEEDS)
def test_a_record_is_read_as_it_was_written_also_with_fields_of_a_later_release(seed: int) -> None:
    tree = random_tree(Random(seed))
    text = dump_record(tree)
    assert load_record(Tree, text) == tree
    assert type(load_record(Tree, text).start) is type(tree.start)
    assert from_json(Tree, of_later_release(json.loads(text))) == tree


@pytest.mark.parametrize("seed", SEEDS)
def test_a_field_that_an_earlier_release_lacks_gets_its_default(seed: int) -> None:
    random = Random(seed)
    tree = random_tree(random)
    missing = random.sample(fields(Tree)[2:], k=4)
    defaults = {each.name: {} if each.default is MISSING else each.default for each in missing}
    record = {name: value for name, value in to_json(tree).items() if name not in defaults}
    assert from_json(Tree, record) == replace(tree, **defaults)


@pytest.mark.parametrize("seed", SEEDS)
def test_any_other_json_is_read_or_raises_value_error(seed: int) -> None:
    record = json.loads(dump_record(random_tree(Random(seed))))
    for name in record.keys() - {"stop"}:
        for value in (None, 1, 1e999, "text", [], [None], [[1]], {}, {"1": 2}):
            with suppress(ValueError):
                from_json(Tree, record | {name: value})


def test_the_stored_form() -> None:
    tree = Tree(datetime(2026, 1, 1, tzinfo=UTC), 3, start=Lsn(16), stop=Lsn(32), keys=frozenset("ba"), key="k")
    assert dump_record(tree) == (
        b'{"at": "2026-01-01T00:00:00+00:00", "beat": 3, "colour": "", "stage": "began", "start": 16, "stop": "0/20", '
        b'"folder": null, "keys": ["a", "b"], "parts": [], "by_line": {}, "names": [], "children": []}'
    )
    assert from_json(Tree, to_json(tree) | {"key": "stored", "beat": "?"}, beat=3) == replace(tree, key="", names=[])


@pytest.mark.parametrize(
    "changes",
    [
        {"at": MISSING},
        {"beat": MISSING},
        {"beat": "x"},
        {"colour": "blue"},
        {"keys": "ab"},
        {"parts": [{"numbers": [1]}]},
    ],
)
def test_an_invalid_record_is_refused(changes: dict[str, Any]) -> None:
    record = to_json(random_tree(Random(0))) | changes
    with pytest.raises(ValueError, match=r"."):
        from_json(Tree, {name: value for name, value in record.items() if value is not MISSING})


def test_a_reader_can_refuse_later_fields() -> None:
    refuse_later_fields(Note, {"text": ""})
    with pytest.raises(ValueError, match="later"):
        refuse_later_fields(Note, {"text": "", "later": 1})
