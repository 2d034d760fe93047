"""Converts the cells of a row to the values of a record, by the same rules as the forms (field_validation.py).

An empty cell gives None, which means that the file says nothing about the field. Pure.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache, partial
from itertools import product
from typing import Any, Final
from uuid import UUID

from threefold_crm.exchange import (
    column_mapping,
    foreign_words,
    import_cells,
    import_rules,
    shared_addresses,
    table_layout,
)
from threefold_crm.exchange.column_words import folded, terms
from threefold_crm.exchange.combined_columns import (
    ERROR,
    FORMAT_AS_TEXT,
    SHORTENED,
    ConsentReader,
    PhoneReader,
    StageReader,
    has_opt_out,
)
from threefold_crm.exchange.import_rules import CODES, OPT_OUTS, PHONES, RowError
from threefold_crm.model import field_validation, phone_numbers, written_dates, written_numbers, written_values
from threefold_crm.model.crm_errors import InvalidValue
from threefold_crm.model.record_types import PHONE, Field, FieldType, RecordType

NO_COMPANY: Final = "(No company)"
Values = dict[str, Any]
_WRITTEN_BY_COLUMN: Final = ("price", "value", "employees", "close_on")
_LINKED: Final = frozenset({"account", "contact", "owner", "name", "full_name", "category"})  # can have a prefix
_UUID: Final = re.compile(r"[0-9a-fA-F]{8}(?:-[0-9a-fA-F]{4}){3}-[0-9a-fA-F]{12}")
_FOREIGN_ID: Final = re.compile(r"[\w.]{9,60}")  # shorter ids are counters, which differ between programs
_PLAIN_EMAIL: Final = re.compile(r"[a-z0-9_.+-]{1,64}@(?:[a-z0-9-]{1,30}\.){1,3}[a-z]{2,20}")
_ADDRESS: Final = re.compile(r"(?<![\w.+'-])\w[\w.+'-]*@[\w.-]*\w")
_FLOAT_NOISE: Final = re.compile(r"\d{1,9}\.\d\d(?:0{7,}|9{7,})\d{1,3}")  # 19.989999999999998
_LEGAL_FORMS: Final = frozenset({"GmbH", "AG", "KG", "e.V", "Ltd", "LLC", "Inc", "Corp", "SA", "S.A", "SARL", "B.V"})
_MAX_ALIASES: Final = 20
COMPANY: Final = "the record is a company, not a person; import it as an account"
_PERSON: Final = "the record is a person, not a company; import it as a contact"
_DELETED: Final = "the record is marked as deleted"
_GROUP: Final = re.compile(r"[^\t]+ \(\d+\)\t[\d.,\t-]*")  # "New (2)" and its sums, above the records of a group
_TWO_AMOUNTS: Final = "has a mark that can separate thousands or decimals, and the column does not show which"
_TWO_DATES: Final = "can have the day or the month first, and the column does not show which"
HINTS: Final = {
    "must be yes or no": "write yes or no, true or false, 1 or 0",
    SHORTENED: FORMAT_AS_TEXT,
    ERROR: FORMAT_AS_TEXT,
    _TWO_AMOUNTS: "choose the decimal mark (option `decimal`), or write two decimals as in 12.50",
    _TWO_DATES: "choose the order of dates (option `dates`), or write them like 2026-11-24",
}


@dataclass(frozen=True, slots=True)
class RowFormat:
    """How to read the rows of a file.

    ``staff``: the ids of employees by their id, email address and name. ``meanings``: by the position of a column, the
    meaning of each of its values (value_questions.py).
    """

    kind: RecordType
    header: Sequence[str]
    columns: Sequence[str]
    duplicates: str = "skip"
    source: str = ""
    options: Mapping[str, str] = field(default_factory=dict)
    staff: Mapping[str, UUID] = field(default_factory=dict)
    meanings: Mapping[int, Mapping[str, str]] = field(default_factory=dict)


def needs_survey(reading: RowFormat) -> bool:
    return any(target in _WRITTEN_BY_COLUMN for target in reading.columns)


def survey(reading: RowFormat, rows: Iterable[Sequence[str]]) -> dict[str, str]:
    """What the whole file shows: each column's decimal mark or order of dates."""
    shown: dict[str, set[str]] = {target: set() for target in _WRITTEN_BY_COLUMN}
    columns = [(at, target) for at, target in enumerate(reading.columns) if target in shown]
    for cells in rows:
        for at, target in columns:
            if cells[at]:
                shown[target].add(_shown_by(cells[at][:60], target == "close_on"))
    return {target: "".join(found) for target, found in shown.items() if len(found - {""}) == 1}


@lru_cache(maxsize=4096)
def _shown_by(cell: str, is_date: bool) -> str:
    texts = [import_cells.clean(cell)]
    return written_dates.day_order(texts) if is_date else written_numbers.decimal_mark(texts)


class RowConverter:
    """Converts rows. ``notes`` counts the rows for each remark. ``shown``: the result of `survey`."""

    def __init__(self, reading: RowFormat, shown: Mapping[str, str]) -> None:
        self.notes: Counter[str] = Counter()
        self.has_guessed_currency = False
        self._reading = reading
        self._fields = import_rules.targets(reading.kind)
        self._shown = shown
        self._labels: dict[str, str] = {}
        self._read_from: dict[str, int] = {}  # the column of each field's latest value
        self._steps: list[tuple[str, int, Callable[[str], Any]]] = []
        for target in dict.fromkeys(
            each for each in reading.columns if each not in ("", *OPT_OUTS, *CODES, *foreign_words.DEAL_TOPICS)
        ):
            positions = [at for at, each in enumerate(reading.columns) if each == target]
            ranked = column_mapping.ranked(reading.kind.name, reading.header, positions)
            self._labels[target] = import_rules.column_label(reading.header, ranked[0])
            self._steps += [(target, at, self._parser(target, reading.header[at])) for at in ranked]
        of_contacts = reading.columns if reading.kind.name == "contacts" else ()
        self.consent = ConsentReader(reading.header, of_contacts, reading.meanings, self.notes)
        self._phones = self._phone_reader()
        self._stages = StageReader(reading.header, reading.columns, reading.meanings, self.notes)
        self._marks = [step for step in self._steps if step[0] in ("deleted", "is_company")]
        self._marks += [
            ("deleted", at, foreign_words.is_deleted)
            for at, name in enumerate(reading.header)
            if terms(name) - {reading.kind.one} == {"status"}
        ]
        self._steps = [step for step in self._steps if step not in self._marks]
        self._emails = [at for target, at, _ in self._steps if target == "email"]
        self._owners = [at for at, target in enumerate(reading.columns) if target == "owner"]
        self._left_out = [at for at, target in enumerate(reading.columns) if not target]
        self._empty_so_far = self._left_out
        self._has_bare_name = folded(self._labels.get("full_name", "")) in ("name", "naam", "navn", "namn")
        self._has_display_names = reading.source == "Odoo" and (
            "account" not in self._labels or bool(terms(self.label("full_name")) & {"display", "full"})
        )
        self._has_names = bool(self.label("full_name"))
        self._is_own_export = reading.source == "Threefold" and "account_id" in reading.header
        self._is_foreign = reading.source not in ("", "Threefold")
        self._finish = {"contacts": self._contact, "products": self._product, "deals": self._deal}.get(
            reading.kind.name
        )
        self._required = [name for name in required(reading) if reading.duplicates != "update" and self.label(name)]

    def _phone_reader(self) -> PhoneReader | None:
        """Takes over the steps for telephone numbers, except in this CRM's export, whose cells are exact."""
        positions = [at for each in PHONES for target, at, _ in self._steps if target == each]
        if self._reading.source == "Threefold" and self._reading.columns.count("phone") < 2:
            return None
        if "phone" not in self._labels:
            return None
        self._steps = [step for step in self._steps if step[0] not in PHONES]
        return PhoneReader(
            self._reading.header, self._reading.columns, positions, self._fields["other_phones"], self.notes
        )

    def why_passed(self, cells: Sequence[str]) -> str:
        """The reason if the row is deleted or is a record of another type; otherwise empty."""
        if self._reading.source == "Odoo" and _GROUP.fullmatch("\t".join(cells)[:300]):
            return table_layout.SUBTOTAL
        for target, at, read in self._marks:
            mark = read(import_cells.clean(cells[at][:60]))
            if target == "deleted" and mark:
                return _DELETED
            if target == "is_company" and mark is (self._reading.kind.name == "contacts"):
                return COMPANY if mark else _PERSON
        return ""

    def label(self, name: str) -> str:
        """The column that supplies a field; empty if there is none."""
        others = ("last_name", "first_name") if name == "full_name" else (name.removesuffix("_cents"),)
        return next((self._labels[each] for each in (name, *others) if each in self._labels), "")

    def lost_columns(self) -> list[str]:
        """The columns that are left out, and had a value in one of the rows that were read."""
        filled = sorted(set(self._left_out) - set(self._empty_so_far))
        return [import_rules.column_label(self._reading.header, at) for at in filled]

    def _note_losses(self, cells: Sequence[str]) -> None:
        if any(map(cells.__getitem__, self._empty_so_far)):
            self._empty_so_far = [at for at in self._empty_so_far if not cells[at]]

    def _read_aliases(self, table: Sequence[Sequence[str]], values: Values) -> None:
        """Set ``aliases``: the addresses of a record that are not saved, but that an existing contact may have."""
        texts = (cells[at][:300] for cells in table for at in self._emails if "@" in cells[at])
        aliases = dict.fromkeys(each for text in texts for each in _ADDRESS.findall(import_cells.clean(text).lower()))
        aliases.pop(values.get("email", ""), None)
        values["aliases"] = list(aliases)[:_MAX_ALIASES] or None
        if not all(map(shared_addresses.is_placeholder, aliases)):
            self.notes["only one email address is kept; a further one is left out"] += 1

    def _exchange_address(self, at: int, cells: Sequence[str]) -> str:
        """Outlook exports an address that is internal to Exchange, its type, and then "Name (address)"."""
        for name, cell in zip(self._reading.header[at + 1 : at + 3], cells[at + 1 : at + 3], strict=True):
            if "name" in terms(name) and "@" in (address := _contact_reference(cell[:300])):
                return address
        self.notes["the email address is internal to Exchange and is left out"] += 1
        return ""

    def read(self, number: int, *table: Sequence[str]) -> tuple[Values, list[RowError]]:
        """Convert a record. ``table``: the cells of its row, and of the rows that continue it (continued_rows.py)."""
        values: Values = {}
        faults = self._phones.read(number, table, values) if self._phones else []
        faults += self._read_fields(number, table, values)
        for cells in table:
            faults += self.consent.read(number, cells, values)
            self._note_losses(cells)
        if self._emails and (len(self._emails) > 1 or len(table) > 1 or "email" not in values) and not faults:
            self._read_aliases(table, values)
        if self._reading.kind.name == "deals":
            faults += self._stages.read(number, table[0], values)
        if self._owners:
            values["no_owner"] = not any(table[0][at].strip() for at in self._owners)
        if self._finish and (problem := self._finish(values)):
            faults.append(RowError(number, self.label(problem[0]), problem[1]))
        faults += [RowError(number, self.label(name), "is required") for name in self._required if name not in values]
        return values, faults

    def _read_fields(self, number: int, table: Sequence[Sequence[str]], values: Values) -> list[RowError]:
        """Add the first value of each field to ``values``."""
        faults = []
        for cells, (target, at, parse) in product(table, self._steps):
            cell = cells[at]
            is_read = target in values and not _is_zero(values[target])
            if not cell or is_read or not (text := import_cells.clean(cell)):
                continue
            try:
                if text[0] in "#E" and import_cells.is_error(cell):
                    raise InvalidValue(ERROR)
                if target in _LINKED and not self._is_own_export:
                    text = import_cells.without_prefix(text)
                is_internal = text[:1] == "/" and target == "email" and text[1:3].lower() == "o="
                value = parse(self._exchange_address(at, cells) if is_internal else text)
            except InvalidValue as error:
                label = import_rules.column_label(self._reading.header, at)
                faults.append(RowError(number, label, str(error), HINTS.get(str(error), "")))
                values[target] = values.get(target)
                continue
            if value is not None and value != "":
                values[target] = value
                self._read_from[target] = at
        return faults

    def _parser(self, target: str, name: str) -> Callable[[str], Any]:
        if read := foreign_words.mark_reader(target, name):
            return read
        if target == "value" and "actual" in terms(name):  # 0 until the deal is won
            return lambda text: amount if (amount := self._amount(target, text)).cents else None
        of = self._fields[target]
        own: dict[str, Callable[[str], Any]] = {
            "email": self._email,
            "phone": _exact_phone,
            "other_phones": partial(
                _exact_phones if self._reading.source == "Threefold" else field_validation.parse_text, of
            ),
            "language": lambda text: field_validation.parse_text(of, foreign_words.language(text)),
            "currency": self._currency,
            "website": self._domain
            if "domain" in terms(name)
            else lambda text: _text(of, text.removesuffix("http://")),
            "id": _identifier,
            "account_id": _identifier,
            "account": self._account,
            "contact": _contact_reference,
            "owner": self._owner,
            "sku": self._sku,
            "price": partial(self._amount, "price"),
            "value": partial(self._amount, "value"),
            "employees": self._employees,
            "close_on": self._date,
        }
        if target in own:
            return own[target]
        if of.type is FieldType.CENTS:
            return lambda text: field_validation.validate_value(of, written_numbers.read_whole(text))
        if target == "country" or of.type is FieldType.BOOLEAN:
            return lru_cache(maxsize=512)(
                lambda text: field_validation.parse_text(of, text.removeprefix("base."))
            )  # Odoo
        return partial(_text, of)

    def _first_of(self, text: str, separators: str) -> str:
        """Other programs put several values into one cell."""
        first, *others = re.split(f":::|[{separators}]" if self._is_foreign else ":::", text)
        if others:
            self.notes["a cell has several values; the first one is used"] += 1
        return first.strip()

    def _email(self, text: str) -> Any:
        if not self._is_own_export and shared_addresses.is_placeholder(text):
            self.notes["the email address is a placeholder and is left out"] += 1
            return None
        if text.startswith('["'):  # Twenty's list of further addresses
            text = text.split('"')[1]
        if _PLAIN_EMAIL.fullmatch(text):
            return text
        return field_validation.parse_text(self._fields["email"], text if "<" in text else self._first_of(text, ",;"))

    def _currency(self, text: str) -> Any:
        if text == "-99" or _UUID.fullmatch(text):  # SuiteCRM exports the id of the currency
            return None
        if len(text) == 1 and (signed := foreign_words.currencies_in(f" {text}")):
            return self._one_currency(signed)
        return field_validation.parse_text(self._fields["currency"], foreign_words.currency(text))

    def _domain(self, text: str) -> Any:
        return _text(self._fields["website"], self._first_of(text, ",; ").strip("[]\"'"))

    def _account(self, text: str) -> Any:
        return _text(self._fields["account"], self._first_of(text, ";") if self._reading.source == "HubSpot" else text)

    def _sku(self, text: str) -> Any:
        if "E+" in text.upper() and written_numbers.is_shortened(text):
            raise InvalidValue(SHORTENED)
        return _text(self._fields["sku"], text)

    def _owner(self, text: str) -> UUID | None:
        found = self._reading.staff.get(text.casefold())
        self.notes["the owner is no employee of this CRM and is left out"] += found is None
        return found

    def _decimal(self, target: str) -> str:
        return {"point": ".", "comma": ","}.get(self._reading.options.get("decimal", ""), self._shown.get(target, ""))

    def _amount(self, target: str, text: str) -> written_numbers.Amount:
        decimal = self._decimal(target)
        if _FLOAT_NOISE.fullmatch(text):
            text = f"{float(text):.2f}"
        try:
            amount = written_numbers.read_amount(text, decimal)
        except InvalidValue as error:
            raise InvalidValue(_TWO_AMOUNTS if str(error).startswith("can mean") else str(error)) from None
        maximum = self._fields[f"{target}_cents"].maximum
        if not 0 <= amount.cents <= maximum:
            raise InvalidValue("cannot be negative" if amount.cents < 0 else f"must be at most {maximum // 100:,}.00")
        return amount

    def _employees(self, text: str) -> Any:
        decimal = self._decimal("employees")
        number = written_numbers.read_whole(text, decimal)
        return (
            None
            if number == 0 and self._is_foreign
            else field_validation.validate_value(self._fields["employees"], number)
        )

    def _date(self, text: str) -> Any:
        chosen = self._reading.options.get("dates", "detect")
        day = foreign_words.without_time(text)
        order = chosen if chosen != "detect" else "" if "." in day else self._shown.get("close_on", "")
        try:
            return written_dates.read_date(day, order=order)
        except InvalidValue as error:
            two = not order and re.fullmatch(r"(?:0?[1-9]|1[0-2])([/-])(?:0?[1-9]|1[0-2])\1\d{2,4}", day)
            raise InvalidValue(_TWO_DATES if two else str(error)) from None

    def _names(self, values: Values) -> tuple[str | None, str | None, str | None]:
        """The full, first and last name. "Name" is the last name beside "Vorname", and the first beside "Surname"."""
        name, first, last = values.get("full_name"), values.get("first_name"), values.get("last_name")
        has_first, has_last = "first_name" in self._labels, "last_name" in self._labels
        if name and first and last and not _words(name) & _words(f"{first} {last}"):
            if _is_company(name):
                values["account"] = values.get("account") or name
            return None, first, last  # the name of something else
        if not name or not self._has_bare_name or has_first == has_last:
            return name, first, last
        words, other = _words(name), _words(first or last or "")
        if other <= words if other else len(words) > 1:
            return name, first, last
        return (None, first, name) if has_first else (None, name, last)

    def _contact(self, values: Values) -> tuple[str, str] | None:
        name, first, last = self._names(values)
        if name and _is_company(name):
            self.notes["the name looks like that of a company, but is imported as a contact"] += 1
        elif name and (self._has_display_names or self._company_before_person(name, values.get("email"))):
            company, _, name = name.rpartition(", ")  # "Company, Person"
            values["account"] = values.get("account") or company or None
        if (first or last) and (not name or (first and last and name.startswith(f"{last},"))):
            name = " ".join(filter(None, (first, values.get("middle_name"), last)))
            values["name_is"] = None if first and last else "part"
        elif not name and (self._is_foreign or self._is_named_by_address(values)):
            name = (self._has_names and values.get("account")) or values.get("email") or values.get("phone")
            values["name_is"] = "substitute"
            self.notes["the name is missing; the company, email address or phone number is used"] += bool(name)
        if name or "first_name" in values or "last_name" in values:
            values["full_name"] = name
        return ("full_name", "the full name has more than 200 characters") if name and len(name) > 200 else None

    def _company_before_person(self, text: str, contact: str | None) -> str:
        """The company in Odoo's "Acme Ltd, Ada King", if the contact's address or name confirms the person."""
        company, _, person = text.rpartition(", ")
        if self._reading.source not in ("", "Odoo") or " " not in person or "&" in person or _is_company(person):
            return ""
        is_company = self._reading.source == "Odoo" or _is_company(company)
        return company if is_company and _words(person) & _words((contact or "").partition("@")[0]) else ""

    def _is_named_by_address(self, values: Values) -> bool:
        has_address = not self._has_names or bool(values.get("email"))
        return has_address and (self._reading.duplicates != "update" or has_opt_out(values))

    def _product(self, values: Values) -> tuple[str, str] | None:
        if self._is_foreign and "sku" not in values and values.get("name"):
            values["sku"] = values["name"][: self._fields["sku"].maximum]
            self.notes["the SKU is missing; the name is used"] += 1
        self.notes["the price is missing; a new product costs 0.00"] += self._is_foreign and "price" not in values
        return self._money(values, "price")

    def _deal(self, values: Values) -> tuple[str, str] | None:
        if self._reading.source == "Odoo" and (customer := values.get("account")):
            values["account"] = self._company_before_person(customer, values.get("contact")) or customer
        return self._money(values, "value")

    def _money(self, values: Values, target: str) -> tuple[str, str] | None:
        """The currency comes from its own column, the sign in the cell, the name of the column, or the user."""
        amount = values.get(target)
        if target in values:
            values[f"{target}_cents"] = amount and amount.cents
        if values.get(f"{target}_cents") is None:
            return None
        if not values.get("currency"):
            signed = amount.currencies if amount else ()
            at = self._read_from[target if amount else f"{target}_cents"]
            named = foreign_words.currencies_in(self._reading.header[at])
            agreed = [each for each in signed if each in named]
            values["currency"] = self._one_currency(agreed or signed or named)
        if amount and not amount.fits(values["currency"] or ""):
            return target, "has the sign of another currency than the currency column"
        return None

    def _one_currency(self, possible: Sequence[str]) -> str | None:
        """Choose among the currencies that a sign can mean. Without a sign, the user's choice counts."""
        chosen = self._reading.options.get("currency")
        if not possible or chosen in possible:
            return chosen
        if len(possible) > 1:
            self.has_guessed_currency = True
            self.notes[f"the sign can mean several currencies and is read as {possible[0]}"] += 1
        return possible[0]


def required(reading: RowFormat) -> list[str]:
    """The fields that a row needs to create a record."""
    names = [each.name for each in reading.kind.fields if each.required and each.type is not FieldType.ID]
    return [name for name in names if name != "price_cents" or reading.source in ("", "Threefold")]


def _is_zero(value: object) -> bool:
    """Whether a value is an amount of zero, which the field's next column may replace."""
    return isinstance(value, written_numbers.Amount) and not value.cents


def _exact_phone(text: str) -> Any:
    if written_numbers.is_shortened(text):
        raise InvalidValue(SHORTENED)
    return _text(PHONE, text)


def _exact_phones(of: Field, text: str) -> Any:
    return field_validation.validate_value(of, text.split(phone_numbers.SEPARATOR))


def _is_company(name: str) -> bool:
    return name.rpartition(" ")[2].rstrip(".") in _LEGAL_FORMS


def _words(name: str) -> set[str]:
    return set(re.findall(r"\w+", name.casefold()))


def _text(of: Field, text: str) -> Any:
    return text if len(text) <= of.maximum and text.isprintable() else field_validation.validate_value(of, text)


def _identifier(text: str) -> str | None:
    """One of our ids, or an id of another program. Salesforce writes the same id with 15 or 18 characters."""
    if _UUID.fullmatch(text):
        return text.lower()
    key = text.partition(";")[0].removeprefix("zcrm_")
    if not _FOREIGN_ID.fullmatch(key):
        return None
    return key[:15] if len(key) == 18 and not key.isdigit() else key


def _contact_reference(text: str) -> str:
    """An id, an email address or a name. HubSpot writes "Name (address)"."""
    address = re.search(r"[^\s(<,;]+@[^\s)>,;]+", text)
    return written_values.visible(address[0].lower() if address else text)[:200]
