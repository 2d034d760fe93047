"""Performs the steps of a history on the primary, and records its state at each mark."""

from __future__ import annotations

from dataclasses import dataclass, replace
from datetime import UTC

from psycopg import sql

from tests.support.waiting import outlast
from tests.system.differential.generator import LEDGER
from tests.system.differential.history import FOLDER, MARKS, SNAPSHOTS, Kind, Step, Target
from tests.system.differential.site import Site, setting_line
from tests.system.differential.state import State, read_state

# These pauses are part of the history. A quiet second keeps a time that is rounded to the second on the same state.
_QUIET_S = 1.1
_IDLE_S = 6.0  # after the last mark: the stores learn from the leader's reports that nothing was committed
_LONG_LOG_SEGMENTS = 24
_EMPTY_COMMIT = "SELECT pg_logical_emit_message(true, 'test', '')"


@dataclass(frozen=True)
class Mark:
    state: State
    time: str
    lsn: str
    tablespaces: list[int]
    snapshot: str = ""  # the id of one that was taken in this state
    incremental: bool = False
    point_end: str = ""  # the LSN after the record of a restore point


class Administrator:
    def __init__(self, site: Site) -> None:
        self._site, self._primary = site, site.primary
        self.marks: dict[int, Mark] = {}

    async def perform(self, number: int, step: Step) -> None:
        match step.kind:
            case kind if kind in MARKS:
                await self._fill_segments(3)
                self.marks[number] = await self._marked(number, step)
                await self._fill_segments(_LONG_LOG_SEGMENTS if kind in SNAPSHOTS else 0)
            case Kind.ALTER_SYSTEM | Kind.EDIT_SETTINGS | Kind.EDIT_ACCESS | Kind.LIMIT:
                await self._configure(step)
            case Kind.RESTART | Kind.CRASH:
                await self._primary.pg_ctl("stop", "-m", "fast" if step.kind is Kind.RESTART else "immediate")
                await self._start()
            case Kind.MOVE_TABLESPACE:
                await self._move_tablespace(*step.arguments)
            case Kind.PRUNE:
                for _ in ("marks", "deletes"):
                    await self._site.result("prune")
            case _:
                statements = [each.replace(FOLDER, str(self._site.old)) for each in step.arguments]
                if step.kind is Kind.CREATE_TABLESPACE:
                    self._site.folder(self._site.old / statements[0].split()[2])
                await self._primary.sql(*statements, database=step.database)

    async def _marked(self, number: int, step: Step) -> Mark:
        if step.kind is Kind.BUSY_MARK:
            async with await self._primary.connect() as connection:
                await connection.execute(LEDGER)
                async with connection.transaction():
                    await connection.execute(f"INSERT INTO ledger VALUES ('open at step {number}')")
                    await self._commit()  # writes the open transaction's WAL
                    return await self._mark()
        if step.kind is Kind.IDLE_MARK:
            await outlast(_QUIET_S)
        mark = await self._mark()
        if step.kind is Kind.IDLE_MARK:
            await outlast(_IDLE_S if number == len(self._site.history.steps) - 1 else _QUIET_S)
        elif step.kind is Kind.RESTORE_POINT:
            end = await self._primary.value(f"pg_create_restore_point('{step.arguments[0]}')::text")
            return replace(mark, point_end=end)
        elif step.kind in SNAPSHOTS:
            if any(each.step == number and each.target is Target.LISTED_LSN for each in self._site.history.trials):
                await self._site.standby_replays(mark.lsn)  # otherwise a snapshot from the standby can end earlier
            taken = await self._site.result("snapshot", *["--full"] * (step.kind is Kind.FULL_SNAPSHOT))
            await outlast(_QUIET_S)
            if self._site.history.warm and not self.marks:
                await self._site.standby_opens()
            return replace(mark, snapshot=taken["id"], incremental=taken["changes_since"] is not None)
        return mark

    async def _mark(self) -> Mark:
        state = await read_state(self._primary)
        [(time, lsn, tablespaces)] = await self._primary.sql(
            "SELECT now(), pg_current_wal_flush_lsn()::text, "
            "array(SELECT oid FROM pg_tablespace WHERE spcname !~ '^pg_')"
        )
        return Mark(state, time.astimezone(UTC).isoformat(), lsn, tablespaces)

    async def _configure(self, step: Step) -> None:
        """The commits give the states before and after the change different LSNs."""
        await self._commit()
        if step.kind is Kind.EDIT_ACCESS:
            rules = self._site.settings / "pg_hba.conf"
            rules.write_text(f"{step.arguments[0]}\n{rules.read_text()}")
        elif step.kind is Kind.EDIT_SETTINGS:
            with (self._site.settings / "postgresql.conf").open("a") as file:
                file.write(setting_line(*step.arguments))
        else:
            name, value = step.arguments
            await self._primary.sql(f"ALTER SYSTEM SET {name} = {sql.quote(value)}")
        if step.kind is Kind.LIMIT:
            await self._primary.pg_ctl("stop", "-m", "fast")
            await self._start()
        else:
            async with self._site.new_settings():
                await self._primary.pg_ctl("reload")
        await self._commit()

    async def _move_tablespace(self, name: str, folder: str) -> None:
        oid = await self._primary.value(f"oid FROM pg_tablespace WHERE spcname = '{name}'")
        await self._primary.pg_ctl("stop", "-m", "fast")
        link = self._primary.data / "pg_tblspc" / str(oid)
        moved = link.readlink().rename(self._site.old / folder)
        link.unlink()
        link.symlink_to(moved)
        await self._start()

    async def _start(self) -> None:
        async with self._site.new_settings():
            await self._site.start_primary()

    async def _fill_segments(self, count: int) -> None:
        """With small segments, the log becomes so long that a recovery replays it while it is fetched."""
        if count and self._site.history.segment_mib == 1:
            await self._primary.sql(*("SELECT pg_switch_wal()", _EMPTY_COMMIT) * count)

    async def _commit(self) -> None:
        """A commit that waits for the stores and leaves the dump as it is."""
        await self._primary.sql(_EMPTY_COMMIT)
