"""Writes the script of an export that replays the WAL, and rebuilds indexes if the machine sorts differently.

It does with a shell and PostgreSQL alone what recover/replay/indexes.py does, with the same SQL. Its rule is simpler:
another digest or another version of a collation rebuilds all indexes that may depend on it.
"""

# ruff: noqa: S608 - the inserted text is our own SQL, or quoted

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from threefold.kernel.output.sql_text import plain_literal
from threefold.postgres import text_indexes
from threefold.postgres.collations import IN_USE, digests_query
from threefold.postgres.server import copied_sequences
from threefold.postgres.server.single_user import SESSION
from threefold.postgres.server.unlogged_sequences import REPAIR_COMMAND
from threefold.storage.vault.server_record import Collation

SCRIPT: Final = "replay.sh"
_CHANGED: Final = "ARRAY(SELECT oid FROM pg_temp.changed)"
_SCRIPT: Final = """\
#!/bin/sh
# Replays the WAL in the data folder $1 while no client can connect. If this machine sorts text differently than the
# old server did, it then rebuilds the affected indexes. No server can start on the folder until that has succeeded.
# It also advances the sequences of a copied database, which PostgreSQL's replay can leave behind their rows.
set -eu
data=$(realpath "$1")
lock="data_directory = '/this recovery is unfinished: run {script} again'"
fail() {{ tail -n 12 "$data.log" >&2; echo "error: the database is not opened; see $data.log" >&2; exit 1; }}
server() {{
  postgres "$@" -c data_directory="$data" -c logging_collector=off -c log_destination=stderr \\
    -D "$data" ${{name+-- "$name"}}
}} >/dev/null 2>>"$data.log"
single() {{
  server --single -c exit_on_error=on -c log_checkpoints=off -c log_min_messages=warning -c log_statement=none \\
    -c log_min_error_statement=panic
}}
list() {{
  name=$1
  echo "COPY (SELECT datname FROM pg_database WHERE datname <> 'template0' AND datconnlimit <> -2)" \\
    "TO PROGRAM 'cat > databases.txt'" | single
}}
if pg_ctl status -D "$data" >/dev/null; then echo "error: a server is running on $data" >&2; exit 1; fi
umask 077
unset name
grep -qxF "$lock" "$data/postgresql.conf" || printf '\\n%s\\n' "$lock" >>"$data/postgresql.conf"
rm -f "$data/recovery.conf"
socket=$(mktemp -d)
server -c listen_addresses= -c unix_socket_directories="$socket" -c hot_standby=off -c max_worker_processes=0 &
until [ ! -e "$data/recovery.signal" ] && [ "$(sed -n 8p "$data/postmaster.pid" 2>/dev/null)" = "ready   " ]; do
  kill -0 $! 2>/dev/null || fail
  sleep 0.1
done
kill -INT "$(head -n 1 "$data/postmaster.pid")"
wait $! || fail
rmdir "$socket"
# PostgreSQL's replay can leave an unlogged sequence without content.
(cd "$data"; {repair})
list template1 || list postgres || fail
wrong=
while IFS= read -r name; do
  name=$(printf %b "$name")
  before=$(wc -c <"$data.log")
  single <<'SQL' || {{ tail -c "+$((before + 1))" "$data.log" >&2; wrong="$wrong $name"; }}
{sql}
SQL
done <"$data/databases.txt"
if [ -n "$wrong" ]; then
  printf 'error: the server is not opened, because these databases are not right here:%s\\n' "$wrong" >&2
  exit 1
fi
grep -vxF "$lock" "$data/postgresql.conf" >"$data/postgresql.conf.new"
mv "$data/postgresql.conf.new" "$data/postgresql.conf"
rm "$data/databases.txt"
sed -n 's/^.*  threefold: //p' "$data.log"
"""


def sort_script(recorded: Iterable[Collation]) -> str:
    """Return the text of the export's script, which replays the WAL and rebuilds the indexes that need it.

    ``recorded`` are the collations as the old server's records have them. The script compares its machine with them.
    """
    statements = [
        *SESSION,
        *text_indexes.PREPARE,
        "CREATE TEMP TABLE recorded (definition text[], digests text[])",
        "CREATE TEMP TABLE changed (oid oid)",
        *(_insert(each) for each in dict.fromkeys(recorded) if each.sorting),
        copied_sequences.advance_statement(copied_sequences.REPLAY_START_SQL),
        _compare(),
        _rebuild(),
        *text_indexes.record_versions(_CHANGED),
    ]
    sql = "\n".join(each.replace("\n", " ") for each in statements)
    return _SCRIPT.format(script=SCRIPT, repair=REPAIR_COMMAND, sql=sql)


def _insert(each: Collation) -> str:
    """Return the SQL that gives the script a collation's definition, and its digests on the old server."""
    definition = each.provider, each.locale, each.ctype, each.rules, str(each.deterministic).lower(), each.encoding
    arrays = (", ".join(map(plain_literal, values)) for values in (definition, (each.sorting, each.casing)))
    return "INSERT INTO recorded VALUES (ARRAY[{}], ARRAY[{}])".format(*arrays)


def _compare() -> str:
    """Return the SQL that lists in ``changed`` the collations in use whose version or behaviour differs here."""
    with_classes, without = (plain_literal(digests_query("%1$s", deterministic=each)) for each in (True, False))
    return f"""DO $$ DECLARE item record; here record; BEGIN
FOR item IN {IN_USE} LOOP
  EXECUTE format(CASE WHEN item.deterministic THEN {with_classes} ELSE {without} END, item.name) INTO here;
  INSERT INTO pg_temp.changed SELECT item.oid WHERE item.version <> item.actual OR EXISTS (
    SELECT FROM pg_temp.recorded WHERE digests <> ARRAY[here.sorting, here.casing]
       AND definition = ARRAY[item.provider, item.locale, item.ctype, item.rules, item.deterministic::text,
                              item.encoding]);
END LOOP; END $$"""


def _rebuild() -> str:
    """Return the SQL that rebuilds the indexes that may depend on a changed collation.

    It fails if an index cannot be rebuilt or a partition has misplaced rows, and warns of missing extensions.
    """
    return f"""DO $$ DECLARE item record; faults text; done int := 0; BEGIN
FOR item IN SELECT extname FROM pg_extension EXCEPT SELECT name FROM pg_available_extensions LOOP
  RAISE WARNING 'threefold: this machine lacks the extension % of database %', item.extname, current_database();
END LOOP;
FOR item IN {text_indexes.affected_indexes(_CHANGED, _CHANGED)} LOOP
  SELECT concat_ws('; ', faults, 'index ' || item.name || ': ' || fault || ': ' || coalesce(examples, '')) INTO faults
    FROM pg_temp.rebuild(item.oid::oid);
  faults := nullif(faults, ''); done := done + 1; COMMIT;
END LOOP;
FOR item IN {text_indexes.affected_partitions(_CHANGED)} LOOP
  faults := concat_ws('; ', faults, format('partition %s: %s: %s', item.name, item.fault, item.examples));
END LOOP;
IF faults IS NOT NULL THEN
  RAISE 'database % is wrong with this machine''s sort order: %', current_database(), faults;
ELSIF done > 0 THEN
  RAISE WARNING 'threefold: indexes of database % rebuilt for this machine (REINDEX): %', current_database(), done;
END IF; END $$"""
