"""Separates the records of a table from its other rows: titles, the header, blank rows, totals and footers.

Rows are numbered as in a spreadsheet. Pure.
"""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from threefold_crm.exchange import column_names

BLANK: Final = "blank row"
TITLE: Final = "title above the column names"
TOTAL: Final = "total"
SUBTOTAL: Final = "subtotal"
FOOTER: Final = "footer"
HEADER: Final = "repeats the column names"
HEAD_ROWS: Final = 40  # the header is one of these
_MAX_FOOTER_ROWS: Final = 20
_TOTAL: Final = re.compile(
    r"(?i)(?:(?:grand |sub-? ?)?totals?|(?:gesamt|zwischen|end)?summen?|gesamt(?:ergebnis)?|insgesamt|sum|totaal|totale"
    r"|total g[ée]n[ée]ral|total geral|totale complessivo|eindtotaal"
    r"|sous-total|(?:record |row )?count|anzahl|average|durchschnitt|mittelwert)"
    r"(?: \(?(?:all|records|rows|count|amount|value|accounts|companies|customers|contacts|products|deals|employees"
    r"|datensätze|firmen|kunden|kontakte|mitarbeiter)\)?)?:?(?: ?\(?[\d.,]+ \w+\)?|:? [\d.,]+)?"
)
_SUM: Final = (
    r"(?:sub-?|sous-)?tota+le?s?|(?:zwischen)?summe|(?:teil)?ergebnis|gesamt|sum|somme|suma|result|count|anzahl|average"
    r"|mittelwert"
)
_HAS_SUM: Final = re.compile("tota|sum|somme|ergebnis|gesamt|result|count|anzahl|average|mittelwert|durchschnitt")
_SUBTOTALS: Final = (
    re.compile(rf"(?:{_SUM})(?: for| of| für| de| -|:)? (.+?):?"),
    re.compile(rf"(.+?)(?: -|:)? \(?(?:{_SUM})\)?:?"),
)
_FIGURE: Final = re.compile(r"(?i)\W*(?:[a-z]{3} )?[\d.,' \u00a0]+(?:\W*|[a-z]+)|sum|count|avg|summe|anzahl")
_FOOTER: Final = re.compile(
    r"(?i)copyright\b.*\d{4}|©|confidential information|vertrauliche informationen|.*all rights reserved"
    r"|(?:report |list |bericht )?(?:generated|exported|printed|created|erstellt|exportiert|generiert|gedruckt)"
    r"(?: (?:by|on|at|from|am|von)\b|:| \d)|report run\b|(?:stand|source|quelle|as of|filters?|date|datum|note):\s"
    r"|\W*end of (?:report|list|file|data)|\W+ende?\W+$"
    r"|(?:page|seite) \d+ (?:of|von) \d+$|\(?[\d.,]+ (?:records?|rows?|datensätze|zeilen)(?: affected| selected)?\)?$"
)
_RULE: Final = re.compile(r"[-=_*`]{3,}")
_VALUE: Final = re.compile(r"\S+@\S+\.\w+|\+?[\d ()/.,-]{6,}")


class TableRow(NamedTuple):
    """One row. ``passed``: why it is no record. ``error``: why it cannot be read."""

    number: int
    cells: list[str]
    passed: str = ""
    error: str = ""


def header_of(head: Sequence[TableRow]) -> TableRow | None:
    """The row with the column names among the first rows; None if the table starts with a record."""
    filled = [row for row in head if _filled(row.cells) and not row.passed]
    best, most = None, 0
    for at, row in enumerate(filled):
        known = column_names.known_names(row.cells)
        below_titles = all(len(_filled(above.cells)) == 1 for above in filled[:at])
        wider = best is not None and known == most and len(_filled(best.cells)) == 1 < len(_filled(row.cells))
        if any("@" in cell for cell in row.cells):
            if best is not None and len(_filled(best.cells)) > 1:
                break
            continue  # a title can name its author
        if (known > most and (known > 1 or below_titles)) or (wider and below_titles):
            best, most = row, known
    if best is not None or not filled:
        return best
    first = next((row for row in filled if len(_filled(row.cells)) > 1), filled[0])
    return None if any(_VALUE.fullmatch(cell) for cell in _filled(first.cells)) else first


def classified(rows: Iterable[TableRow], header: Sequence[str], header_row: int) -> Iterator[TableRow]:
    """All rows except the header, in order, with the reason for each row that is no record."""
    names, width = list(header), len(header)
    held: list[TableRow] = []  # rows that are a footer if no record follows them
    above: deque[list[str]] = deque([[], []], maxlen=2)  # the filled cells of the last records
    group = ""  # a pivot table names a group only in its first row
    for row in rows:
        if row.number <= header_row:
            if row.number < header_row:
                yield row._replace(passed=row.passed or (TITLE if _filled(row.cells) else BLANK))
            continue
        filled = _filled(row.cells)
        passed = row.passed or _why_passed(row.cells, filled, names)
        if not passed and _HAS_SUM.search("".join(filled[:3]).lower()):
            passed = _kind_of_total(filled, above, group, width)
        if not passed:
            above.append(filled)
            group = row.cells[0] or group
        if passed or (len(filled) == 1 and not row.error and "@" not in filled[0]):
            held.append(row._replace(passed=passed) if passed else row)
            if len(held) > _MAX_FOOTER_ROWS:
                yield held.pop(0)
            continue
        if held:
            yield from held
            held.clear()
        yield row
    yield from _with_footer(held, width)


def _filled(cells: Sequence[str]) -> list[str]:
    return [text for cell in cells if cell and (text := cell.strip(" \t\r\n\u00a0\u200b\ufeff\x1a"))]


def _why_passed(cells: list[str], filled: list[str], header: list[str]) -> str:
    if all(map(_RULE.fullmatch, filled)):
        return BLANK
    if cells == header and len(header) > 1:
        return HEADER
    return FOOTER if len(filled) == 1 and _FOOTER.match(filled[0][:300]) else ""


def _kind_of_total(filled: list[str], above: Sequence[list[str]], group: str, width: int) -> str:
    """A total has a label and figures. A subtotal such as "Acme Total" stands below the records of Acme."""
    texts = [cell[:200] for cell in filled if not _FIGURE.fullmatch(cell[:40])] or filled[:1]
    if len(texts) == 1 and _TOTAL.fullmatch(texts[0]) and (texts[0] == filled[0] or " " in texts[0]):
        return TOTAL if width > 1 or "(" in texts[0] else ""  # in a list of names, Total is a company
    is_shorter = len(filled) < len(above[1])
    labels = [each for each in texts if not is_shorter or each not in above[1]]  # a total can repeat the currency
    if len(labels) != 1 or width == 1:
        return ""
    if is_shorter and _TOTAL.fullmatch(labels[0]) and (labels == texts or labels[0].lower() != "total"):
        return TOTAL
    if is_shorter and re.match(r"(?i)sub-?total |zwischensumme |totals? for |summe für ", labels[0]):
        return SUBTOTAL
    names = {found[1] for each in _SUBTOTALS if (found := each.fullmatch(labels[0].lower()))}
    earlier, last = ({cell.lower() for cell in cells} for cells in above)
    # "Colgate Total" below "Colgate" is a product: it has as many cells, and figures of its own.
    is_sum = is_shorter or bool(names & earlier) or set(filled) - set(above[1]) == set(labels)
    return SUBTOTAL if (is_sum if names & last else group.strip().lower() in names) else ""


def _with_footer(last: list[TableRow], width: int) -> Iterator[TableRow]:
    """The last rows of the file. Single cells after a gap are a footer if they are short or one of them is known."""
    known = any(row.passed == FOOTER for row in last)
    after_gap = False
    for row in last:
        after_gap = after_gap or bool(row.passed)
        is_footer = after_gap and not row.passed and (known or len(row.cells) == 1 < width)
        yield row._replace(passed=FOOTER) if is_footer else row
