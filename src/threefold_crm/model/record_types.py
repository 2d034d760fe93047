"""All record types of the CRM and their fields, in one table. Pure.

The API models, the filters, the sort orders, the lists and forms of the pages, the CSV import and the search are
generated from this table. The database tables are plain SQL in sql/schema/; a test compares both. Each record also has
the columns of `COMMON_FIELDS`, which the service maintains and clients cannot set.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from typing import Final

from threefold_crm.model import opt_outs


class FieldType(StrEnum):
    """The type of a field. JSON represents the values as strings, numbers and booleans, and times in ISO 8601."""

    TEXT = "text"  # one line
    LONG = "long"  # several lines
    EMAIL = "email"
    INTEGER = "integer"
    CENTS = "cents"  # money, in hundredths of the record's currency
    BOOLEAN = "boolean"
    ID = "id"  # the id of another record: see `Field.refers`
    IDS = "ids"  # a list of such ids
    PHONES = "phones"  # a list of telephone numbers
    CHOICE = "choice"
    TIME = "time"  # an instant, UTC
    DATE = "date"


@dataclass(frozen=True, slots=True)
class Field:
    """One field.

    ``maximum``: the maximum length of text, the maximum value of a number, or the maximum length of a list.
    ``minimum``: the minimum length or value.
    """

    name: str
    type: FieldType = FieldType.TEXT
    label: str = ""  # shown in the user interface; empty: derived from the name
    required: bool = False
    refers: str = ""  # the record type that an ID refers to
    choices: tuple[str, ...] = ()
    default: object = None
    maximum: int = 200
    minimum: int = 0
    kept: bool = False  # maintained by the service: clients can read, filter and sort by it, but not set it
    customers_write: bool = False  # customers may set it when they report an issue

    @property
    def title(self) -> str:
        return self.label or self.name.removesuffix("_id").replace("_", " ").capitalize()


@dataclass(frozen=True, slots=True)
class RecordType:
    """One record type: stored in the table crm.``name``, served at /api/v1/``name``.

    ``one``: its name in the singular. ``columns``: the columns of its lists, in order; the first is the record's title.
    ``searched``: the fields that the full-text search covers. ``owner``: the column with the contact that a record
    belongs to; customers see only the records of their own contact. If it is empty, customers do not see the record
    type, except those in `CUSTOMER_READABLE`.
    """

    name: str
    one: str
    fields: tuple[Field, ...]
    columns: tuple[str, ...]
    searched: tuple[str, ...] = ()
    owner: str = ""
    sort: str = "-updated_at"
    administrators_only: bool = False

    @property
    def title(self) -> str:
        return self.columns[0]

    @property
    def word(self) -> str:
        """What pages and messages call one record."""
        return "issue" if self.name in CASES else self.one

    @property
    def plural(self) -> str:
        return "issues" if self.name in CASES else self.name

    def field(self, name: str) -> Field | None:
        return next((field for field in (*self.fields, *COMMON_FIELDS) if field.name == name), None)

    def inseparable(self, name: str) -> tuple[str, ...]:
        """A field and those that give its value a meaning, such as an amount and its currency."""
        money = tuple(field.name for field in self.fields if field.type is FieldType.CENTS or field.name == "currency")
        groups = (money, ("record_kind", "record_id"), ("query_id", "request_id"))
        return next((group for group in groups if name in group), (name,))


COMMON_FIELDS: Final = (
    Field("id", FieldType.ID, kept=True),
    Field("version", FieldType.INTEGER, kept=True),
    Field("created_at", FieldType.TIME, kept=True),
    Field("created_by", FieldType.ID, refers="users", kept=True),
    Field("created_on", FieldType.ID, refers="devices", kept=True),
    Field("updated_at", FieldType.TIME, kept=True),
    Field("updated_by", FieldType.ID, refers="users", kept=True),
    Field("updated_on", FieldType.ID, refers="devices", kept=True),
    Field("deleted_at", FieldType.TIME, kept=True),
)

QUERY_STATES: Final = ("new", "open", "waiting", "answered", "closed")
REQUEST_STATES: Final = ("new", "assigned", "in progress", "waiting", "done", "cancelled")
REQUEST_KINDS: Final = ("repair", "delivery", "return", "change", "complaint")
CHANNELS: Final = ("mail", "call", "chat", "visit", "note")
STAGES: Final = ("lead", "qualified", "proposal", "negotiation", "won", "lost")
PRIORITIES: Final = {1: "urgent", 2: "high", 3: "normal", 4: "low"}
# Record types that can have tags and files.
LINKABLE: Final = ("accounts", "contacts", "products", "queries", "requests", "deals", "tasks")

NO_COMPANY: Final = "(No company)"  # at an emergency desk, the account that gives private customers a place and orders
PHONE: Final = Field("phone", default="", maximum=40)
OTHER_PHONES: Final = Field("other_phones", FieldType.PHONES, default=(), maximum=20)

# The fields of a case: those that queries and requests share.
_CASE: Final = (
    Field("account_id", FieldType.ID, refers="accounts"),
    Field("contact_id", FieldType.ID, label="Customer", refers="contacts", required=True),
    Field("product_id", FieldType.ID, refers="products", customers_write=True),
    Field("priority", FieldType.INTEGER, default=3, minimum=1, maximum=4),
    Field("assignee_id", FieldType.ID, refers="users"),
    Field("team_id", FieldType.ID, refers="teams"),
    Field("watchers", FieldType.IDS, refers="users", default=(), maximum=50),
    Field("first_response_due_at", FieldType.TIME, label="Answer due", kept=True),
    Field("first_responded_at", FieldType.TIME, label="First answered", kept=True),
    Field("resolution_due_at", FieldType.TIME, label="Resolution due", kept=True),
    Field("resolved_at", FieldType.TIME, label="Resolved", kept=True),
    Field("paused_at", FieldType.TIME, label="Clock paused", kept=True),
    Field("paused_seconds", FieldType.INTEGER, kept=True, maximum=2**31 - 1),
    Field("escalated_at", FieldType.TIME, label="Escalated", kept=True),
    Field("merged_into_id", FieldType.ID, label="Merged into", kept=True),
    Field("satisfaction", FieldType.INTEGER, minimum=1, maximum=5, customers_write=True),
    Field("number", FieldType.INTEGER, kept=True),
)

_KINDS: Final = (
    RecordType(
        "accounts",
        "account",
        (
            Field("name", required=True),
            Field("industry", default=""),
            Field("country", default="", maximum=2),
            Field("city", default=""),
            Field("employees", FieldType.INTEGER, minimum=1, maximum=10_000_000),
            Field("website", default=""),
            Field("owner_id", FieldType.ID, refers="users"),
        ),
        columns=("name", "industry", "city", "country", "employees", "updated_at"),
        searched=("name", "city"),
    ),
    RecordType(
        "contacts",
        "contact",
        (
            Field("full_name", label="Name", required=True),
            Field("email", FieldType.EMAIL, default=""),
            PHONE,
            OTHER_PHONES,
            Field("role", default=""),
            Field("language", default="en", maximum=10),
            Field("account_id", FieldType.ID, refers="accounts"),
            *(Field(name, FieldType.BOOLEAN, label=label, default=False) for name, label in opt_outs.LABELS.items()),
            Field("consent_mail", FieldType.BOOLEAN, label="Consents to mail", default=False),
            Field("consent_phone", FieldType.BOOLEAN, label="Consents to calls", default=False),
            *(
                Field(opt_outs.SOURCE_FIELDS[name], label=f"Source of “{label}”", kept=True)
                for name, label in opt_outs.LABELS.items()
            ),
        ),
        columns=("full_name", "email", "phone", "role", "account_id", "updated_at"),
        searched=("full_name", "email", "phone"),
        owner="id",
    ),
    RecordType(  # many-to-many relation of contacts and accounts
        "affiliations",
        "affiliation",
        (
            Field("contact_id", FieldType.ID, refers="contacts", required=True),
            Field("account_id", FieldType.ID, refers="accounts", required=True),
            Field("role", default=""),
        ),
        columns=("contact_id", "account_id", "role", "updated_at"),
    ),
    RecordType(
        "products",
        "product",
        (
            Field("sku", label="SKU", required=True, maximum=60),
            Field("name", required=True),
            Field("category", default=""),
            Field("description", FieldType.LONG, default="", maximum=10_000),
            Field("price_cents", FieldType.CENTS, label="Price", required=True, maximum=10**12),
            Field("currency", default="EUR", maximum=3, minimum=3),
        ),
        columns=("name", "sku", "category", "price_cents", "updated_at"),
        searched=("name", "sku"),
    ),
    RecordType(  # further prices of a product, by currency and first day of validity
        "prices",
        "price",
        (
            Field("product_id", FieldType.ID, refers="products", required=True),
            Field("currency", required=True, maximum=3, minimum=3),
            Field("price_cents", FieldType.CENTS, label="Price", required=True, maximum=10**12),
            Field("valid_from", FieldType.DATE, required=True),
        ),
        columns=("product_id", "currency", "price_cents", "valid_from"),
        sort="-valid_from",
    ),
    RecordType(
        "queries",
        "query",
        (
            Field("subject", required=True, customers_write=True),
            Field("body", FieldType.LONG, default="", maximum=20_000, customers_write=True),
            Field("status", FieldType.CHOICE, choices=QUERY_STATES, default="new"),
            *_CASE,
        ),
        columns=("subject", "contact_id", "status", "priority", "assignee_id", "resolution_due_at", "updated_at"),
        searched=("subject",),
        owner="contact_id",
    ),
    RecordType(
        "requests",
        "request",
        (
            Field("subject", required=True, customers_write=True),
            Field("body", FieldType.LONG, default="", maximum=20_000, customers_write=True),
            Field("kind", FieldType.CHOICE, choices=REQUEST_KINDS, required=True, customers_write=True),
            Field("status", FieldType.CHOICE, choices=REQUEST_STATES, default="new"),
            Field("due_at", FieldType.TIME),
            *_CASE,
        ),
        columns=(
            "subject",
            "kind",
            "contact_id",
            "status",
            "priority",
            "assignee_id",
            "resolution_due_at",
            "updated_at",
        ),
        searched=("subject",),
        owner="contact_id",
    ),
    RecordType(
        "interactions",
        "interaction",
        (
            Field("contact_id", FieldType.ID, refers="contacts", required=True),
            Field("account_id", FieldType.ID, refers="accounts"),
            Field("query_id", FieldType.ID, label="Issue (question)", refers="queries"),
            Field("request_id", FieldType.ID, label="Issue (service)", refers="requests"),
            Field("channel", FieldType.CHOICE, choices=CHANNELS, default="note"),
            Field("direction", FieldType.CHOICE, choices=("in", "out"), default="out"),
            Field("internal", FieldType.BOOLEAN, label="For employees only", default=False),
            Field("body", FieldType.LONG, required=True, maximum=20_000),
        ),
        columns=("body", "channel", "direction", "contact_id", "created_at"),
        owner="contact_id",
        sort="-created_at",
    ),
    RecordType(  # what employees write down about an account
        "notes",
        "note",
        (
            Field("account_id", FieldType.ID, refers="accounts", required=True),
            Field("body", FieldType.LONG, label="Note", required=True, maximum=20_000),
        ),
        columns=("body", "account_id", "created_at"),
        sort="-created_at",
    ),
    RecordType(
        "tasks",
        "task",
        (
            Field("subject", required=True),
            Field("body", FieldType.LONG, default="", maximum=20_000),
            Field("due_at", FieldType.TIME),
            Field("done_at", FieldType.TIME),
            Field("assignee_id", FieldType.ID, refers="users"),
            Field("record_kind", FieldType.CHOICE, choices=LINKABLE),
            Field("record_id", FieldType.ID),
        ),
        columns=("subject", "assignee_id", "due_at", "done_at", "updated_at"),
        searched=("subject",),
    ),
    RecordType(
        "deals",
        "deal",
        (
            Field("name", required=True),
            Field("account_id", FieldType.ID, refers="accounts", required=True),
            Field("contact_id", FieldType.ID, refers="contacts"),
            Field("stage", FieldType.CHOICE, choices=STAGES, default="lead"),
            Field("value_cents", FieldType.CENTS, label="Value", default=0, maximum=10**14),
            Field("currency", default="EUR", maximum=3, minimum=3),
            Field("close_on", FieldType.DATE),
            Field("owner_id", FieldType.ID, refers="users"),
        ),
        columns=("name", "account_id", "stage", "value_cents", "close_on", "owner_id", "updated_at"),
        searched=("name",),
    ),
    RecordType(
        "tags",
        "tag",
        (Field("name", required=True, maximum=60), Field("colour", default="", maximum=20)),
        ("name",),
        sort="name",
    ),
    RecordType(
        "taggings",
        "tagging",
        (
            Field("tag_id", FieldType.ID, refers="tags", required=True),
            Field("record_kind", FieldType.CHOICE, choices=LINKABLE, required=True),
            Field("record_id", FieldType.ID, required=True),
        ),
        columns=("tag_id", "record_kind", "record_id"),
    ),
    RecordType(
        "teams",
        "team",
        (Field("name", required=True), Field("description", default="")),
        columns=("name", "description", "updated_at"),
        sort="name",
        administrators_only=True,
    ),
    RecordType(
        "users",
        "user",
        (
            Field("full_name", label="Name", required=True),
            Field("email", FieldType.EMAIL, required=True),
            Field("role", FieldType.CHOICE, choices=("administrator", "employee", "customer"), required=True),
            Field("team_id", FieldType.ID, refers="teams"),
            Field("contact_id", FieldType.ID, label="Customer", refers="contacts"),
            Field("active", FieldType.BOOLEAN, default=True),
        ),
        columns=("full_name", "email", "role", "team_id", "active", "updated_at"),
        sort="full_name",
        administrators_only=True,
    ),
    RecordType(
        "policies",
        "policy",
        (
            Field("name", required=True),
            Field("record_kind", FieldType.CHOICE, label="For", choices=("queries", "requests"), required=True),
            Field("priority", FieldType.INTEGER, required=True, minimum=1, maximum=4),
            Field("first_response_minutes", FieldType.INTEGER, required=True, minimum=1, maximum=525_600),
            Field("resolution_minutes", FieldType.INTEGER, required=True, minimum=1, maximum=525_600),
            Field("office_hours", FieldType.BOOLEAN, label="Office hours only", default=False),
            Field("escalate_to_id", FieldType.ID, label="Escalates to", refers="teams"),
        ),
        columns=("name", "record_kind", "priority", "first_response_minutes", "resolution_minutes", "office_hours"),
        sort="name",
        administrators_only=True,
    ),
)

RECORD_TYPES: Final = {kind.name: kind for kind in _KINDS}
CASES: Final = ("queries", "requests")
MERGEABLE: Final = ("contacts", "accounts")  # record types whose duplicates can be merged
CUSTOMER_READABLE: Final = ("products", "prices")  # customers can read all records of these types
ISSUE_LISTS: Final = {"queries": "questions", "requests": "service"}


def list_name(name: str) -> str:
    """What pages call the records of a type where they must tell the two types of issues apart."""
    return f"issues ({ISSUE_LISTS[name]})" if name in ISSUE_LISTS else name
