"""Groups the rows of a file that describe one contact. Pure.

Frappe (ERPNext) and Odoo export a record's lists as further rows, in which the record's own columns are empty. Frappe
names the column of a list "Email ID (Email IDs)", and Odoo "Banks/Account Number" or "bank_ids/acc_number". Odoo's list
"Contact" holds other people, who are no part of the record.

In other files, a row without a name is a contact of its own. If it may as well continue the row above, and the choice
matters, the user decides with the option `NAMELESS_ROWS`.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final

from threefold_crm.exchange import column_names, consent_words, import_cells
from threefold_crm.exchange.column_words import UNKNOWN, terms, words_of
from threefold_crm.exchange.import_rules import CODES, NAMELESS_ROWS, OPT_OUTS, PHONES
from threefold_crm.exchange.import_values import RowFormat
from threefold_crm.exchange.table_layout import TableRow

_FRAPPE_COLUMN: Final = re.compile(r"(?P<part>.+) \((?P<list>[^()]+)\)")
_FRAPPE_LISTS: Final = ("email ids", "contact numbers", "links")
_TECHNICAL_COLUMN: Final = re.compile(r"(?P<list>\w+_(?:ids|nos))(?:[./](?P<part>.+))?")
_ODOO_COLUMN: Final = re.compile(r"(?P<list>[^/]*[^/ ])/(?P<part>[^ ].*)")
_TAGS: Final = re.compile("(?i)tags|stichwörter|schlagwörter|[ée]tiquet+[ae]s|category_id|mailing lists")
_NAMES: Final = ("full_name", "first_name", "last_name")
_CHANNELS: Final = ("email", *PHONES, *CODES)
_COMPANY: Final = ("account", "account_id")
_MAX_REFUSALS: Final = 10  # rows with an opt-out of a company, which are read for each of its people


class RowGroups:
    """Groups the rows of one file. ``doubtful``: the first row that needs the user's answer, and the row above it."""

    def __init__(self, reading: RowFormat, has_opt_out: Callable[[Sequence[str]], bool]) -> None:
        self.doubtful: tuple[int, int] | None = None
        self._fields = reading.columns if reading.kind.name == "contacts" else ()
        self._answer = reading.options.get(NAMELESS_ROWS)
        self._has_opt_out = has_opt_out
        self._names = self._columns(*_NAMES)
        self._ids = self._columns("id")
        self._consents = self._columns(*OPT_OUTS)

        header = reading.header
        self._lists = _lists(header, self._fields)
        listed = {at for columns in self._lists.values() for at in columns}
        is_odoo = reading.source == "Odoo"
        self._people = [
            at
            for name, columns in self._lists.items()
            if _is_named_for_people(name)
            and (is_odoo or any(terms(header[each]) & {"name", UNKNOWN} for each in columns))
            for at in columns
        ]
        self._imports_people = bool(self._people) and set(self._names) <= set(self._people)
        self._primary_marks = {
            name: [at for at in columns if {"is", "main"} <= terms(header[at])] for name, columns in self._lists.items()
        }

        # Only the first row of a record has values in its own columns. Odoo's lists can also have plain names.
        self._can_continue = bool(listed) or is_odoo
        self._own = [
            at
            for at, field in enumerate(self._fields)
            if at not in listed and field not in OPT_OUTS and header[at] not in column_names.ERROR_COLUMNS
        ]
        if is_odoo:
            self._own = [at for at in self._own if self._fields[at]]
        # A value in one of these columns makes a row a record. Where records have IDs, unknown columns may be lists.
        ignored = (*_CHANNELS, "") if self._ids else _CHANNELS
        self._details = [at for at in self._own if self._fields[at] not in ignored]

    def _columns(self, *fields: str) -> list[int]:
        return [at for at, field in enumerate(self._fields) if field in fields]

    def of(self, rows: Iterable[TableRow]) -> Iterator[list[TableRow]]:
        """Yield the rows of each record. A row that is no record is a group of its own."""
        group: list[TableRow] = []
        for row in rows:
            if row.passed:
                yield [row]
            elif group and not row.error and self._continues(row, group[0]):
                group.append(row)
            else:
                yield from self._records(group)
                group = [row]
        yield from self._records(group)

    def _continues(self, row: TableRow, first: TableRow) -> bool:
        if self._can_continue and not _any_filled(row, self._own):
            return bool(first.error) or _any_filled(first, self._own)

        if _any_filled(row, self._names) or _any_filled(row, self._details) or not _any_filled(first, self._names):
            return False
        if self._answer is None and self.doubtful is None and self._matters(row, first):
            self.doubtful = (row.number, first.number)
        return self._answer == "continue"

    def _matters(self, row: TableRow, first: TableRow) -> bool:
        """Whether a row with only an address or a number lacks the ID of the row above, or may share an opt-out."""
        if _any_filled(first, self._ids):
            return True
        if self._has_opt_out(first.cells):
            return not _any_filled(row, self._consents)
        return self._has_opt_out(row.cells) and not _any_filled(first, self._consents)

    def _records(self, group: list[TableRow]) -> Iterator[list[TableRow]]:
        if not group:
            return
        if self._imports_people and not group[0].error:
            people = [row for row in group if _any_filled(row, self._people)]
            refusals = [row for row in group[1:] if not _any_filled(row, self._people) and self._has_opt_out(row.cells)]
            yield from [[self._person(row, group[0]), *refusals[:_MAX_REFUSALS]] for row in people] or [group]
        else:
            yield group

    def _person(self, row: TableRow, first: TableRow) -> TableRow:
        """Return a row of the list of people with the company and the opt-outs, but not the address, of its record."""
        cells = list(row.cells)
        personal = {self._fields[at] for at in self._people}
        for at, field in enumerate(self._fields):
            if at in self._people:
                continue
            if field in (*_COMPANY, *OPT_OUTS, "deleted"):
                cells[at] = cells[at] or first.cells[at]
            elif field and field in (*personal, "is_company"):
                cells[at] = ""
        return row._replace(cells=cells)

    def rows_of_other_people(self, group: Sequence[TableRow]) -> int:
        """Count the rows of a record from which `cells` removes a person."""
        if self._imports_people or not self._people:
            return 0
        return sum(_any_filled(row, self._people) for row in group)

    def cells(self, group: Sequence[TableRow]) -> list[list[str]]:
        """Return the cells of a record's rows, with the primary entry of each list first, and without other people."""
        if not self._lists:
            return [row.cells for row in group]
        table = [list(row.cells) for row in group]
        for name, columns in self._lists.items():
            is_left_out = columns[0] in self._people and not self._imports_people
            marks = self._primary_marks[name]
            ordered = sorted(group, key=lambda row: [not consent_words.yes_no(row.cells[at][:20]) for at in marks])
            for cells, row in zip(table, ordered, strict=True):
                for at in columns:
                    cells[at] = "" if is_left_out else row.cells[at]
        return table


def _lists(header: Sequence[str], fields: Sequence[str]) -> dict[str, list[int]]:
    """Return the columns of each list, by its name."""
    frappe = [found for name in header if (found := _FRAPPE_COLUMN.fullmatch(name))]
    # People also write "Phone (work)", but no "ID (work)" or "Is Primary (work)".
    is_frappe = any(
        each["list"].lower() in _FRAPPE_LISTS or each["part"] == "ID" or {"is", "main"} <= terms(each["part"])
        for each in frappe
    )
    lists: dict[str, list[int]] = {}
    for at, field in enumerate(fields):
        if name := _list_of(header[at], field, is_frappe=is_frappe):
            lists.setdefault(name, []).append(at)
    return lists


def _list_of(column: str, field: str, *, is_frappe: bool) -> str:
    if is_frappe and (found := _FRAPPE_COLUMN.fullmatch(column)):
        return found["list"]
    if found := _TECHNICAL_COLUMN.fullmatch(column):
        return found["list"]
    if found := _ODOO_COLUMN.fullmatch(column):  # people also write "Phone/Mobile"
        is_list = field in ("", *OPT_OUTS) or re.search("[^s]s$", found["list"]) or _is_named_for_people(found["list"])
        return found["list"] if is_list else ""
    return column if _TAGS.fullmatch(column) else ""


def _is_named_for_people(name: str) -> bool:
    return terms(name) == {"contact"} or words_of(name) == ["child", "ids"]


def _any_filled(row: TableRow, columns: Sequence[int]) -> bool:
    cells = row.cells
    for at in columns:  # noqa: SIM110 - this runs for each row, and a generator is slower
        if at < len(cells) and cells[at] and import_cells.clean(cells[at]):
            return True
    return False
