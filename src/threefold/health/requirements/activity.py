"""Estimates how often a server commits a change, for the price of its stores. It only reads, with any login.

PostgreSQL has no counter of writing commits: ``xact_commit`` also counts each SELECT. But a writing commit takes a
transaction id, changes a row, and waits for a write of WAL. So the lowest of these counts is the best upper bound.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, Literal

from threefold.postgres.sql import read_only_session

DAY_S: Final = 86_400.0
_MIN_SAMPLE: Final = 3  # transactions; fewer can be those of autovacuum
_COUNTERS: Final = """
SELECT extract(epoch FROM clock_timestamp())::float8 AS at_s,
  pg_snapshot_xmax(pg_current_snapshot())::text::float8 AS transaction_ids,
  (CASE WHEN pg_is_in_recovery() THEN pg_last_wal_replay_lsn() ELSE pg_current_wal_insert_lsn() END
    - '0/0')::float8 AS wal_position,
  coalesce(extract(epoch FROM now() - stats_reset), 0)::float8 AS statistics_s, wal_bytes::float8,
  (to_jsonb(w) ->> 'wal_write')::float8 AS wal_writes, current_setting('synchronous_commit') <> 'off' AS waits,
  (SELECT sum(least(xact_commit, tup_inserted + tup_updated + tup_deleted) / greatest(1, extract(epoch FROM
      now() - coalesce(d.stats_reset, least(w.stats_reset, pg_postmaster_start_time())))))
    FROM pg_stat_database d WHERE datid <> 0)::float8 AS changes_s
FROM pg_stat_wal w"""
# PostgreSQL 18 has moved wal_write here.
_WAL_WRITES_S: Final = """
SELECT sum(writes / greatest(1, extract(epoch FROM now() - stats_reset)))::float8 AS rate
FROM pg_stat_io WHERE object = 'wal'"""
_SIZE: Final = """
SELECT coalesce(sum(pg_database_size(oid)), 0)::float8 AS bytes FROM pg_database
WHERE has_database_privilege(oid, 'CONNECT')"""


@dataclass(frozen=True, slots=True)
class Activity:
    """A server's writing commits and WAL in a second, and how they are known.

    ``basis`` is "statistics" for an upper bound of the average over ``period_s``, and "sample" for a count during it.
    """

    commits_s: float
    wal_bytes_s: float
    basis: Literal["statistics", "sample", "assumed"]
    period_s: float = 0.0


ASSUMED: Final = Activity(commits_s=1.0, wal_bytes_s=4000.0, basis="assumed")


@dataclass(frozen=True, slots=True)
class Counters:
    """A server's counters at the moment ``at_s`` of its clock. ``average`` is what its statistics show."""

    at_s: float
    transaction_ids: float
    wal_position: float
    average: Activity

    @property
    def has_history(self) -> bool:
        """Return whether the statistics cover at least a day with its night."""
        return self.average.period_s >= DAY_S


async def read_counters(dsn: str) -> Counters:
    """Read the counters of the whole server. Raises ThreefoldError."""
    async with read_only_session(dsn, dbname="") as sql:
        (row,) = await sql.rows(_COUNTERS)
        period_s = max(row["statistics_s"], 1.0)
        bounds = [row["transaction_ids"] / period_s, row["changes_s"]]
        if row["waits"] and row["wal_writes"] is None:
            bounds += [each["rate"] for each in await sql.rows(_WAL_WRITES_S)]
        elif row["waits"]:
            bounds.append(row["wal_writes"] / period_s)
    average = Activity(min(bounds), row["wal_bytes"] / period_s, "statistics", period_s)
    return Counters(row["at_s"], row["transaction_ids"], row["wal_position"], average)


async def database_bytes(dsn: str) -> float:
    """Return the size of the databases to which this login may connect. Raises ThreefoldError."""
    async with read_only_session(dsn, dbname="") as sql:
        (row,) = await sql.rows(_SIZE)
    return float(row["bytes"])


def activity_between(first: Counters, last: Counters) -> Activity:
    """Choose the best estimate: the statistics, else what happened between two readings, else an assumption."""
    if last.has_history:
        return last.average
    seconds = last.at_s - first.at_s
    transactions = last.transaction_ids - first.transaction_ids
    if transactions < _MIN_SAMPLE or seconds <= 0:
        return ASSUMED
    return Activity(transactions / seconds, (last.wal_position - first.wal_position) / seconds, "sample", seconds)
