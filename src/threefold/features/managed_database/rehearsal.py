"""Finds what `threefold source init` would refuse after its preflight, by trying it.

The roles and the schema are created in ``template1`` of the copy's server, in a transaction that is rolled back.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Final

from threefold.features.managed_database import state
from threefold.features.managed_database.assessment import promoted_refusal
from threefold.features.managed_database.config import SourceConfig
from threefold.features.managed_database.databases import LOCALE, LOCALE_HINT, CopyDatabases
from threefold.features.managed_database.identity import OTHER_SYSTEM, OTHER_SYSTEM_HINT, identify
from threefold.features.managed_database.schema import roles
from threefold.features.managed_database.schema.archive import DumpEntry
from threefold.features.managed_database.schema.dump import dump_copy
from threefold.features.managed_database.schema.objects import Equivalents, SchemaPass, SourceSchema
from threefold.features.managed_database.schema.sync import SchemaSync
from threefold.features.managed_database.session import Session, on_copy, on_source
from threefold.features.managed_database.subscription import refuse_if_synchronous
from threefold.kernel.clock import Clock
from threefold.kernel.errors import Refused, ThreefoldError
from threefold.kernel.output.finding import Finding, Severity
from threefold.kernel.output.sql_text import literal
from threefold.kernel.report import discard_event

_DATABASE: Final = "template1"
_MAX_NAMED: Final = 10
_CONSEQUENCE: Final = re.compile("^(GRANT|COMMENT) | OWNER TO ")
_HINT: Final = (
    "if it needs something excluded, take that out of exclude_schemas or exclude_extensions in [source] "
    "(exclude_tables omits only rows); otherwise install it on the copy's server"
)


async def rehearse(config: SourceConfig, find_pg_dump: Callable[[int], Path], clock: Clock) -> list[Finding]:
    """Return the reasons for which `threefold source init` would fail, by trying the schema without keeping it.

    The schema is not tried if a copy without a problem exists.
    """
    async with on_source(config) as source, on_copy(config) as control:
        databases = CopyDatabases(control, config, clock)
        current = await databases.state(config.database)
        found = await databases.state(config.new_database) or current
        try:
            if current and current.promoted:
                raise promoted_refusal(config)
            if found is None:
                await refuse_if_synchronous(source, config)
            elif found.source and not (await identify(source)).continues(found.source.identity):
                raise Refused(OTHER_SYSTEM, hint=OTHER_SYSTEM_HINT)
        except Refused as error:
            return [Finding("source-refused", Severity.CRITICAL, error.message, error.hint)]
        if found and not found.problem:  # the copy has the schema, and `run` may be changing its roles
            return []
        if await control.value("SELECT pg_is_in_recovery()") or source.info.server_version < 150000:
            return []  # the preflight names these
        try:
            return await _try_schema(source, config, find_pg_dump(control.info.server_version // 10000))
        except ThreefoldError as error:
            return [_not_tried(error.message)]


async def _try_schema(source: Session, config: SourceConfig, pg_dump: Path) -> list[Finding]:
    """Create the source's roles and schema in template1 of the copy's server, roll back, and return what failed."""
    async with on_copy(config, _DATABASE) as copy:
        theirs, ours = await source.row(LOCALE), await copy.row(LOCALE)
        if theirs.encoding != ours.encoding:
            return [_not_tried(f"{_DATABASE} of the copy's server has the encoding {ours.encoding}")]
        if (schema := await SchemaSync(source, copy, config, pg_dump, discard_event).read()) is None:
            return [_not_tried("a migration is running")]
        have = await dump_copy(pg_dump, config, _DATABASE)
        async with copy.transaction(force_rollback=True):
            locale = f"LC_COLLATE = {literal(theirs.datcollate)}, LC_CTYPE = {literal(theirs.datctype)}"
            if refusal := await copy.attempt(f"CREATE COLLATION pg_temp.threefold ({locale})"):
                return [
                    Finding(
                        "source-locale", Severity.CRITICAL, f"cannot create the copy's database: {refusal}", LOCALE_HINT
                    )
                ]
            await state.create(copy, "", await identify(source))
            await roles.update(source, copy, config)
            return _findings(await _failures(copy, config, schema, have))


async def _failures(copy: Session, config: SourceConfig, want: SourceSchema, have: list[DumpEntry]) -> dict[str, str]:
    """Apply the source's schema, and return the statements that keep failing, each with the server's message.

    The failed statements are repeated as long as they become fewer.
    """
    equivalents, before = Equivalents({}), None
    while True:
        await (attempt := SchemaPass(copy, config, want, have, equivalents)).run()
        if not attempt.failed or (before is not None and len(attempt.failed) >= before):
            return attempt.failed
        want = replace(want, entries=[each for each in want.entries if each.create.strip() in attempt.failed])
        have, before = [], len(attempt.failed)


def _findings(failed: dict[str, str]) -> list[Finding]:
    """Turn the failed statements into findings for the user, at most `_MAX_NAMED` of them.

    It omits the owners, privileges and comments of objects that could not be created.
    """
    causes = {each: message for each, message in failed.items() if not _CONSEQUENCE.search(each)} or failed
    texts = [
        f"the copy cannot get the schema: {why}, in: {' '.join(each.split())[:200]}" for each, why in causes.items()
    ]
    if len(texts) > _MAX_NAMED:
        texts[_MAX_NAMED:] = [f"{len(texts) - _MAX_NAMED} more statements of the schema fail on the copy"]
    return [Finding("source-schema", Severity.CRITICAL, each, _HINT) for each in texts]


def _not_tried(reason: str) -> Finding:
    """Return the note that the schema could not be tried on the copy's server, which does not block a copy."""
    return Finding("source-schema-untried", Severity.NOTE, f"the schema was not tried on the copy's server: {reason}")
