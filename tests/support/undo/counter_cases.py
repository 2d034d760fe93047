"""Each common way to keep a total in a parent row, with each kind of wrong change.

Table ``p`` has the parents with the sum of their children's amounts, and ``c`` the children.
"""

from __future__ import annotations

from dataclasses import replace

from tests.support.undo.engine import Choice
from tests.support.undo.schema_cases import Case

_TABLES = """CREATE TABLE p (id int PRIMARY KEY, total int NOT NULL DEFAULT 0);
    CREATE TABLE c (id int PRIMARY KEY, p int REFERENCES p ON DELETE CASCADE, amount int)"""
_ROWS = "INSERT INTO p VALUES (1), (2); INSERT INTO c VALUES (1, 1, 1), (2, 1, 2), (3, 2, 4)"
_EVENTS = "INSERT OR UPDATE OR DELETE"
_ADD = """UPDATE p SET total = total - OLD.amount WHERE id = OLD.p;
    UPDATE p SET total = total + NEW.amount WHERE id = NEW.p"""
_RECOMPUTE = "UPDATE p SET total = (SELECT coalesce(sum(amount), 0) FROM c WHERE c.p = p.id)"
_DYNAMIC = "EXECUTE format('UPDATE %I SET %2$I = %2$I + $1 WHERE id = $2', 'p', 'total') USING"


def _trigger(name: str, body: str, when: str = f"AFTER {_EVENTS} ON c FOR EACH ROW", kind: str = "") -> str:
    return f"""
        CREATE FUNCTION {name}() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN {body}; RETURN coalesce(NEW, OLD); END $$;
        CREATE {kind} TRIGGER {name} {when} EXECUTE FUNCTION {name}();"""


def _by_statement(event: str, side: str, sign: str) -> str:
    body = f"UPDATE p SET total = total {sign} s FROM (SELECT p, sum(amount) s FROM r GROUP BY 1) x WHERE x.p = id"
    return _trigger(f"{event}_{side}", body, f"AFTER {event} ON c REFERENCING {side} TABLE r")


_STYLES = {
    "incremental": _trigger("add", _ADD),
    "recomputed": _trigger("add", f"{_RECOMPUTE} WHERE id IN (OLD.p, NEW.p)"),
    "statement": "".join(
        _by_statement(*each.split()) for each in ("INSERT NEW +", "UPDATE NEW +", "UPDATE OLD -", "DELETE OLD -")
    ),
    "dynamic": _trigger("add", f"{_DYNAMIC} -OLD.amount, OLD.p; {_DYNAMIC} NEW.amount, NEW.p"),
    "before": _trigger("add", _ADD, f"BEFORE {_EVENTS} ON c FOR EACH ROW"),
    "deferred": _trigger("add", _ADD, f"AFTER {_EVENTS} ON c INITIALLY DEFERRED FOR EACH ROW", "CONSTRAINT"),
    "two_levels": "CREATE TABLE g (id int PRIMARY KEY, total int); INSERT INTO g VALUES (1, 0);"
    + _trigger("add", _ADD)
    + _trigger(
        "carry",
        "UPDATE g SET total = total + coalesce(NEW.total, 0) - coalesce(OLD.total, 0)",
        f"AFTER {_EVENTS} ON p FOR EACH ROW",
    ),
}


def _change(name: str, wrong: str, counts: dict[str, str], later: str = "", *, p: str = "", c: str = "", **choice):
    """``p``, ``c``: the expected rows, unless they are the original ones."""
    rows = {table: each for table, each in {"p": p, "c": c}.items() if each}
    return Case(name, "", wrong, counts, later, Choice(**choice), rows)


_CHANGES = [
    _change(
        "children_deleted", "DELETE FROM c", {"c": "inserted_back=3"}, "INSERT INTO c VALUES (4, 1, 8)",
        p="1,11 | 2,4", c="1,1,1 | 2,1,2 | 3,2,4 | 4,1,8",
    ),
    _change("parents_deleted", "DELETE FROM p", {"p": "inserted_back=2", "c": "inserted_back=3"}),
    _change(
        "one_child_cannot_return", "DELETE FROM p WHERE id = 1",
        {"p": "inserted_back=1", "c": "inserted_back=1 key_taken=1"}, "INSERT INTO c VALUES (1, 2, 8)",
        p="1,2 | 2,12", c="1,2,8 | 2,1,2 | 3,2,4",
    ),
    _change(
        "no_child_can_return", "DELETE FROM c WHERE id = 3", {"c": "key_taken=1"}, "INSERT INTO c VALUES (3, 1, 8)",
        p="1,11 | 2,0", c="1,1,1 | 2,1,2 | 3,1,8",
    ),
    _change(
        "amounts_changed", "UPDATE c SET amount = 0", {"c": "updated_back=2 kept_newer=1"},
        "UPDATE c SET amount = 8 WHERE id = 1", p="1,10 | 2,4", c="1,1,8 | 2,1,2 | 3,2,4",
    ),
    _change(
        "parents_merged", "UPDATE c SET p = 2; DELETE FROM p WHERE id = 1",
        {"p": "inserted_back=1", "c": "updated_back=2"},
    ),
    _change(
        "created_child_kept", "INSERT INTO c VALUES (4, 1, 8)", {"c": "created_kept=1"},
        p="1,11 | 2,4", c="1,1,1 | 2,1,2 | 3,2,4 | 4,1,8",
    ),
    _change(
        "created_rows_removed", "INSERT INTO p VALUES (3); INSERT INTO c VALUES (4, 1, 8), (5, 3, 16)",
        {"p": "removed=1", "c": "removed=2"}, remove_created=True,
    ),
    _change("totals_overwritten", "UPDATE p SET total = 99", {"p": "updated_back=2"}),
    _change(
        "one_child_chosen", "DELETE FROM c", {"c": "inserted_back=1"}, p="1,2 | 2,0", c="2,1,2", table="c", keys=["2"],
    ),
    _change(
        "deleted_parent_restored", "DELETE FROM p", {"p": "inserted_back=1", "c": "inserted_back=2"},
        p="1,3", c="1,1,1 | 2,1,2", restore=True, table="p", keys=["1"],
    ),
    _change(
        "children_restored", "DELETE FROM c WHERE id = 1; UPDATE c SET p = 2", {"c": "inserted_back=1 updated_back=1"},
        "INSERT INTO c VALUES (4, 1, 8)", p="1,11 | 2,4", c="1,1,1 | 2,1,2 | 3,2,4 | 4,1,8",
        restore=True, table="p", keys=["1"],
    ),
]  # fmt: skip


def counter_cases(*, quick: bool) -> list[Case]:
    """``quick``: each change and each style at least once; otherwise the other combinations."""
    return [
        replace(
            change,
            name=f"{style}_counter_{change.name}",
            before=f"{_TABLES}; {triggers} {_ROWS}",
            unchecked=["g"],
            true=["total = (SELECT sum(amount) FROM c) FROM g"] if style == "two_levels" else [],
        )
        for place, (style, triggers) in enumerate(_STYLES.items())
        for number, change in enumerate(_CHANGES)
        if (number % len(_STYLES) == place) == quick
    ]
