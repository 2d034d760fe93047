"""Reverses an import: created records go to the recycle bin, and updated fields get their old values from the data log.

Later work is kept and reported: a field that was changed again, and a created record that was changed or that other
records refer to. An opt-out is removed only if this import is its source (model/opt_outs.py). The statements are built
from the names of record_types.py.
"""

# ruff: noqa: S608 - see above

from __future__ import annotations

from typing import Any, Final
from uuid import UUID

from threefold_crm.exchange.import_plan import LISTED, REPLAN, Progress
from threefold_crm.exchange.ticket_import import NOTE_ACTIVITY
from threefold_crm.model import opt_outs
from threefold_crm.model.record_types import RECORD_TYPES, RecordType
from threefold_crm.request_context import Row, Tx

_WRITTEN: Final = """
    SELECT r.id, r.version FROM crm.import_records, unnest(ids, versions) r (id, version)
    WHERE import_id = %(import)s AND step = %(step)s
"""
_STAMPS: Final = "('updated_at', 'updated_by', 'updated_on')"
_OPT_OUTS: Final = str((*opt_outs.LABELS, *opt_outs.SOURCE_FIELDS.values()))  # the last step of an undo changes these
# A later change counts unless it was reversed, for example by the undo of a later import.
_CHANGED: Final = f"""t.version > r.version AND (
    EXISTS (SELECT FROM crm.log l WHERE l.record_id = t.id AND l.version > r.version AND l.changes IS NULL)
    OR EXISTS (
        SELECT FROM (
            SELECT DISTINCT ON (c.key) c.key, c.value -> 0 AS old FROM crm.log l, jsonb_each(l.changes) c
            WHERE l.record_id = t.id AND l.version > r.version AND c.key NOT IN {_STAMPS}
              AND (c.key IN {_OPT_OUTS} AND l.reason IN ('import', 'undo of an import')) IS NOT TRUE
            ORDER BY c.key, l.version
        ) first WHERE first.old <> to_jsonb(t) -> first.key))"""
# The contact ``t`` has this opt-out from another source than this import.
_FOREIGN: Final = {
    name: f"(t.{name} AND t.{source} IS DISTINCT FROM %(source)s)" for name, source in opt_outs.SOURCE_FIELDS.items()
}
# The change ``c`` is part of an opt-out that stays: the opt-out itself, its source, or the consent that it withdrew.
_STAYS: Final = " OR ".join(
    [
        *(f"c.key IN ('{name}', '{name}_source') AND {foreign}" for name, foreign in _FOREIGN.items()),
        *(
            f"c.key = '{consent}' AND c.value -> 1 = 'false' AND ({_FOREIGN[name]} OR {_FOREIGN[opt_outs.NO_CONTACT]})"
            for name, consent in opt_outs.WITHDRAWN_CONSENTS.items()
        ),
    ]
)
_OPT_OUT_STAYS: Final = "the opt-out stays"
# The messages go to the recycle bin with their issue, and are restored with it (recycle_bin.py).
_WITH_MESSAGES: Final = """, messages AS (
    UPDATE crm.interactions SET deleted_at = now()
    WHERE query_id = ANY(ARRAY(TABLE reversed)) AND deleted_at IS NULL RETURNING id, query_id
), together AS (
    INSERT INTO crm.deletions (id, kind, record_id, root)
    SELECT id, 'queries', id, true FROM reversed UNION ALL SELECT query_id, 'interactions', id, false FROM messages
    ON CONFLICT DO NOTHING
)"""
_TOUCHED_ISSUES: Final = """
    SELECT id FROM crm.queries WHERE updated_at = now() AND deleted_at IS NULL
    UNION SELECT query_id FROM crm.interactions WHERE deleted_at = now()
"""


async def reverse(tx: Tx, import_id: UUID, progress: Progress) -> dict[str, Any]:
    """Reverse the steps of an import, the last one first. Returns the counts and the first records that are kept."""
    cursor = await tx.connection.execute(
        "SELECT step, kind, created, cardinality(ids) AS many FROM crm.import_records WHERE import_id = %s"
        " ORDER BY step DESC",
        [import_id],
    )
    result: dict[str, Any] = {"deleted": 0, "restored": 0, "kept": 0, "kept_records": []}
    source = {"source": f"{opt_outs.IMPORT_PREFIX}{import_id}"}
    done = 0
    steps = await cursor.fetchall()
    for step in steps:
        kind, created = RECORD_TYPES[step["kind"]], step["created"]
        params = {"import": import_id, "step": step["step"], **source}
        lock = (
            f"SELECT count(*) FROM (SELECT FROM crm.{kind.name} WHERE id = ANY((SELECT ids FROM crm.import_records"
            f" WHERE import_id = %(import)s AND step = %(step)s)::uuid[]) ORDER BY id"
            f" FOR {'UPDATE' if created else 'NO KEY UPDATE'}) held"
        )
        await tx.connection.execute(lock.encode(), params)
        await tx.connection.execute(REPLAN)
        statement = _deletion(kind) if created else _restoration(kind)
        row: Row = (await (await tx.connection.execute(statement.encode(), params)).fetchall())[0]
        result["deleted" if created else "restored"] += row["reversed"]
        result["kept"] += row["kept"]
        result["kept_records"] += [{"kind": kind.name, **each} for each in row["records"] or ()]
        del result["kept_records"][LISTED:]
        done += step["many"]
        progress("undoing", done)
    if any(step["kind"] == "contacts" for step in steps):
        cursor = await tx.connection.execute(_opt_out_removal().encode(), source)
        result |= (await cursor.fetchall())[0]
    if any(step["kind"] in ("queries", "interactions") for step in steps):
        await tx.connection.execute(NOTE_ACTIVITY.format(issues=_TOUCHED_ISSUES).encode())
    await tx.connection.execute("DELETE FROM crm.import_records WHERE import_id = %s", [import_id])
    return result


def _deletion(kind: RecordType) -> str:
    opted_out = " OR ".join(_FOREIGN.values()) if kind.name == "contacts" else "false"
    return f"""
        WITH judged AS MATERIALIZED (
            SELECT t.id, CASE WHEN {opted_out} THEN '{_OPT_OUT_STAYS}, so the contact is kept'
                              WHEN {_CHANGED} THEN 'was changed after the import'
                              WHEN {_in_use(kind)} THEN 'other records refer to it' END AS why
            FROM ({_WRITTEN}) r, LATERAL (SELECT * FROM crm.{kind.name} WHERE id = r.id OFFSET 0) t
            WHERE t.deleted_at IS NULL
        ), reversed AS (
            UPDATE crm.{kind.name} SET deleted_at = now()
            WHERE id = ANY(ARRAY(SELECT id FROM judged WHERE why IS NULL)) RETURNING id
        ) {_WITH_MESSAGES if kind.name == "queries" else ""} {_REPORT}"""


def _in_use(kind: RecordType) -> str:
    """Return the SQL condition that another record refers to the record ``t``, so that the undo must keep ``t``."""
    # For each table and column that can refer to ``t``: the further condition under which such a row counts.
    references = {
        (other.name, each.name): "true"
        for other in RECORD_TYPES.values()
        for each in other.fields
        if each.refers == kind.name
    }
    if kind.name == "queries":  # the messages that were imported with the issue do not count
        imported_at = "(SELECT at FROM crm.log WHERE record_id = t.id AND version = 1)"
        references |= {
            ("interactions", "query_id"): f"updated_at <> {imported_at}",
            ("queries", "merged_into_id"): "true",
        }
    references |= {(name, "record_id"): "true" for name in ("tasks", "taggings", "attachments")}
    uses = [
        f"EXISTS (SELECT FROM crm.{name} WHERE {column} = t.id AND deleted_at IS NULL AND {condition})"
        for (name, column), condition in references.items()
    ]
    return " OR ".join([*uses, "EXISTS (SELECT FROM crm.merges WHERE kept_id = t.id AND undone_at IS NULL)"])


def _restoration(kind: RecordType) -> str:
    names = ", ".join(field.name for field in kind.fields)
    stays = _STAYS if kind.name == "contacts" else "false"
    return f"""
        WITH judged AS MATERIALIZED (
            SELECT r.id, f.old, nullif(concat_ws('; ', f.stays, 'changed after the import: ' || f.others), '') AS why
            FROM ({_WRITTEN}) r,
                LATERAL (SELECT *, to_jsonb(t) AS now FROM crm.{kind.name} t WHERE t.id = r.id OFFSET 0) t,
                LATERAL (
                    SELECT jsonb_object_agg(c.key, c.value -> 0) FILTER (
                               WHERE t.now -> c.key = c.value -> 1 AND c.key NOT IN {_OPT_OUTS} AND NOT ({stays})
                           ) AS old,
                           min('{_OPT_OUT_STAYS}') FILTER (WHERE {stays}) AS stays,
                           string_agg(c.key, ', ') FILTER (
                               WHERE t.now -> c.key NOT IN (c.value -> 0, c.value -> 1) AND c.key NOT IN {_OPT_OUTS}
                           ) AS others
                    FROM crm.log l, jsonb_each(l.changes) c
                    WHERE l.record_id = r.id AND l.version = r.version AND c.key NOT IN {_STAMPS}
                ) f
        ), reversed AS (
            UPDATE crm.{kind.name} t SET ({names}) = (SELECT {names} FROM jsonb_populate_record(t, j.old))
            FROM judged j WHERE t.id = j.id AND j.old IS NOT NULL
            RETURNING t.id
        ) {_REPORT}"""


def _opt_out_removal() -> str:
    """SQL: remove the opt-outs whose source is this import, also in the recycle bin, and report their contacts.

    If an earlier import that is not undone has set the same opt-out, it stays and gets that import as its source.
    """
    sources = opt_outs.SOURCE_FIELDS
    remaining = [
        f"CASE {each} WHEN %(source)s THEN ({_earlier_import(each)}) ELSE {each} END AS {each}"
        for each in sources.values()
    ]
    ends = {name: f"t.{each} IS NOT DISTINCT FROM %(source)s AND r.{each} IS NULL" for name, each in sources.items()}
    ended = [f"CASE WHEN {condition} THEN '{name}' END" for name, condition in ends.items()]
    new = [f"{name} = t.{name} AND NOT ({ends[name]}), {each} = r.{each}" for name, each in sources.items()]
    return f"""
        WITH held AS MATERIALIZED (
            SELECT * FROM crm.contacts WHERE %(source)s IN ({", ".join(sources.values())}) ORDER BY id FOR NO KEY UPDATE
        ), remaining AS MATERIALIZED (
            SELECT id, {", ".join(remaining)} FROM held t
        ), removed AS (
            UPDATE crm.contacts t SET {", ".join(new)} FROM remaining r WHERE t.id = r.id
        ), lost AS (
            SELECT id, t.deleted_at, array_remove(ARRAY[{", ".join(ended)}], NULL) AS fields
            FROM held t JOIN remaining r USING (id) WHERE {" OR ".join(ends.values())}
        )
        SELECT (SELECT count(*) FROM lost) AS opt_outs_removed, (
            SELECT coalesce(jsonb_agg(k), '[]')
            FROM (SELECT id, fields FROM lost WHERE deleted_at IS NULL ORDER BY id LIMIT {LISTED}) k
        ) AS removed_opt_outs"""


def _earlier_import(source: str) -> str:
    """SQL: the latest import that was this source of the contact ``t`` since its opt-out began, and is not undone."""
    return f"""
        SELECT old FROM (
            SELECT version, changes -> '{source}' ->> 0 AS old,
                   bool_or(changes -> '{source}' ->> 0 IS NULL) OVER (ORDER BY version DESC) AS is_before_start
            FROM crm.log WHERE record_id = t.id AND changes ? '{source}') earlier
        WHERE NOT is_before_start AND old <> %(source)s
          AND old IN (SELECT '{opt_outs.IMPORT_PREFIX}' || id FROM crm.imports WHERE undone_at IS NULL)
        ORDER BY version DESC LIMIT 1"""


_REPORT: Final = f"""
    SELECT (SELECT count(*) FROM reversed) AS reversed, (SELECT count(why) FROM judged) AS kept,
           (SELECT jsonb_agg(k) FROM (SELECT id, why FROM judged WHERE why IS NOT NULL LIMIT {LISTED}) k) AS records
"""
