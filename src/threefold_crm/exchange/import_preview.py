"""Selects five records for the preview of an import, with the expressions that would save them.

The statements are built from the names of record_types.py and contain no data of the file.
"""

# ruff: noqa: S608 - see above

from __future__ import annotations

from typing import Final

from threefold_crm.exchange.import_plan import HAS_OPT_OUT, ImportPlan
from threefold_crm.model.record_types import RECORD_TYPES
from threefold_crm.request_context import Row

_SHOWN: Final = 5
_SHOWN_WITH_OPT_OUT: Final = 2  # of them, if the file has such rows
_MAX_TEXT: Final = 300  # characters of one value
_WRITTEN: Final = "verdict IN ('create', 'update')"
# A skipped row that repeats a contact adds its opt-outs.
_ADD_LATER_REFUSALS: Final = """
    UPDATE shown s SET do_not_contact = s.do_not_contact OR l.stop, no_advertising = s.no_advertising OR l.advertising,
        no_calls = s.no_calls OR l.calls, consent_mail = coalesce(l.mail, s.consent_mail),
        consent_phone = coalesce(l.phone, s.consent_phone)
    FROM (
        SELECT _first, bool_or(do_not_contact) AS stop, bool_or(no_advertising) AS advertising,
               bool_or(no_calls) AS calls, nullif(bool_and(consent_mail), true) AS mail,
               nullif(bool_and(consent_phone), true) AS phone
        FROM planned WHERE verdict = 'skip' AND _first IN (SELECT _first FROM shown) GROUP BY _first
    ) l WHERE l._first = s._first
"""


async def finished_records(plan: ImportPlan, planned_records: str) -> list[Row]:
    """Return the ``row``, the ``verdict`` and the ``values`` of each record. A linked record is given by its name.

    ``planned_records``: the loader's query for the rows of the table ``shown``.
    """
    rows = "tickets" if plan.kind == "queries" else "planned"
    first = f"(SELECT row, 1 AS rank FROM {rows} WHERE {_WRITTEN} ORDER BY row LIMIT {_SHOWN})"
    if plan.kind == "contacts":  # an opt-out also reaches an existing contact whose row is skipped
        first += f""" UNION ALL (SELECT row, 0 FROM planned WHERE {HAS_OPT_OUT}
            AND ({_WRITTEN} OR verdict = 'skip' AND _id IS NOT NULL) ORDER BY row LIMIT {_SHOWN_WITH_OPT_OUT})"""
    await plan.run(
        f"""
        DROP TABLE IF EXISTS pg_temp.shown;
        CREATE TEMP TABLE shown ON COMMIT DROP AS SELECT * FROM {rows} WHERE row = ANY(ARRAY(
            SELECT row FROM ({first}) f GROUP BY row ORDER BY min(rank), row LIMIT {_SHOWN}));
        ANALYZE shown
        """
    )
    if plan.kind == "contacts":
        await plan.run(_ADD_LATER_REFUSALS)
    found = await plan.run(
        f"""
        SELECT r.row, r.verdict, to_jsonb(r) || jsonb_build_object({_linked_names(plan)}) AS "values"
        FROM ({planned_records}) r ORDER BY r.row
        """
    )
    return [{**each, "values": {name: _shortened(value) for name, value in each["values"].items()}} for each in found]


def _linked_names(plan: ImportPlan) -> str:
    """SQL: the arguments of jsonb_build_object that replace each id in the record ``r`` with a name."""
    pairs = []
    for field in plan.reading.kind.fields:
        if field.name in ("account_id", "contact_id", "owner_id", "assignee_id"):
            title = RECORD_TYPES[field.refers].title
            name = f"(SELECT {title} FROM crm.{field.refers} WHERE id = r.{field.name})"
            if field.refers == "accounts":
                name = f"coalesce({name}, (SELECT name FROM named WHERE id = r.account_id ORDER BY row LIMIT 1))"
            elif field.refers == "contacts" and plan.kind == "queries":
                name = "r.customer"
            pairs.append(f"'{field.name}', {name}")
    return ", ".join(pairs)


def _shortened(value: object) -> object:
    return f"{value[:_MAX_TEXT]}…" if isinstance(value, str) and len(value) > _MAX_TEXT else value
