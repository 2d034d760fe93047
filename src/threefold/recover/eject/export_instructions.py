"""Writes the instructions of an export: its README.md, and the script replay.sh that the README runs.

The commands can be pasted into any POSIX shell.

The script replays the WAL, and rebuilds indexes if the machine sorts differently. It does with a shell and PostgreSQL
alone what recover/machine/indexes.py does, with the same SQL. Its rule is simpler: another digest or another version of
a collation rebuilds all indexes that may depend on it.
"""
# ruff: noqa: S608 - the inserted text is our own SQL, or quoted

from __future__ import annotations

import shlex
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from threefold.kernel.lsn import Lsn
from threefold.kernel.output.sql_text import plain_literal
from threefold.kernel.output.words import shown_path
from threefold.postgres import collations
from threefold.postgres.collations import IN_USE, digests_query
from threefold.postgres.server import copied_sequences
from threefold.postgres.server.accepted_settings import setting_line
from threefold.postgres.server.single_user import SESSION
from threefold.postgres.server.unlogged_sequences import REPAIR_COMMAND
from threefold.postgres.wal.record_search import WholeRecord
from threefold.recover.eject.exported_sets import DELETED_FILES, FILES, ExportedSet
from threefold.recover.machine.needs import MachineNeed
from threefold.recover.postgresql_conf import conf_lines
from threefold.recover.wal.uncommitted import first_records, statement
from threefold.recover.wal.wal_scan import between, created_tablespaces
from threefold.storage.vault.manifest import Summary
from threefold.storage.vault.revisions import original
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

SETTINGS: Final = "settings"
TABLESPACES: Final = "tablespaces"
_SPECIAL: Final = frozenset('"$`\\')
_COPY_TABLESPACES: Final = f"""\
( for link in "$PGDATA"/pg_tblspc/*; do
    oid=${{link##*/}}
    [ ! -L "$link" ] || [ -n "$(ls "$BASE-{TABLESPACES}/$oid")" ] || rm "$link" || exit  # a dropped tablespace
    [ ! -L "$link" ] || {{ mkdir -m 700 "$PGDATA-$oid" && cp -a "$BASE-{TABLESPACES}/$oid/." "$PGDATA-$oid" &&
      ln -sfn "$(realpath "$PGDATA-$oid")" "$link"; }} || exit
  done ) &&
"""


def sort_script(recorded: Iterable[Collation]) -> str:
    """Return the text of the export's script, which replays the WAL and rebuilds the indexes that need it.

    ``recorded`` are the collations as the old server's records have them. The script compares its machine with them.
    """
    statements = [
        *SESSION,
        *collations.PREPARE,
        "CREATE TEMP TABLE recorded (definition text[], digests text[])",
        "CREATE TEMP TABLE changed (oid oid)",
        *(_insert(each) for each in dict.fromkeys(recorded) if each.sorting),
        copied_sequences.advance_statement(copied_sequences.REPLAY_START_SQL),
        _compare(),
        _rebuild(),
        *collations.record_versions(_CHANGED),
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
FOR item IN {collations.affected_indexes(_CHANGED, _CHANGED)} LOOP
  SELECT concat_ws('; ', faults, 'index ' || item.name || ': ' || fault || ': ' || coalesce(examples, '')) INTO faults
    FROM pg_temp.rebuild(item.oid::oid);
  faults := nullif(faults, ''); done := done + 1; COMMIT;
END LOOP;
FOR item IN {collations.affected_partitions(_CHANGED)} LOOP
  faults := concat_ws('; ', faults, format('partition %s: %s: %s', item.name, item.fault, item.examples));
END LOOP;
IF faults IS NOT NULL THEN
  RAISE 'database % is wrong with this machine''s sort order: %', current_database(), faults;
ELSIF done > 0 THEN
  RAISE WARNING 'threefold: indexes of database % rebuilt for this machine (REINDEX): %', current_database(), done;
END IF; END $$"""


@dataclass(frozen=True, slots=True)
class EjectedData:
    """The facts about an export that its README needs.

    - ``programs`` is the local folder with PostgreSQL's programs for the newest base backup's major version.
    - ``found`` are the WAL records that a replay has to prepare for, as wal_scan.py finds them.
    - ``limits`` are the settings to raise for the replay.
    """

    to: Path
    store: str
    snapshots: Sequence[Summary]
    skipped: Mapping[str, str]
    system_identifier: int
    timeline: int
    wal_start: Lsn
    wal_end: Lsn
    port: int = 5432
    programs: Path | None = None
    found: Sequence[WholeRecord] = ()
    limits: Mapping[str, str] = field(default_factory=dict)
    files: Sequence[ExportedSet] = ()
    needs: Sequence[MachineNeed] = ()


def sibling_folder(base: Path, kind: str) -> Path:
    """Return the folder next to a base backup that has its `SETTINGS` or its `TABLESPACES`, as ``kind`` says."""
    return base.with_name(f"{base.name}-{kind}")


def restore_command(wal: Path) -> str:
    """Return the line of postgresql.conf that makes PostgreSQL fetch WAL from the exported folder ``wal``.

    The path is quoted for the shell, and its percent signs are doubled, as PostgreSQL requires.
    """
    return setting_line("restore_command", f'cp {shlex.quote(str(wal).replace("%", "%%"))}/%f "%p"')


def commands(written: EjectedData) -> str:
    """Return the shell commands that recover the export's newest base backup into a new folder, and start the server.

    They do not change an existing folder.
    """
    newest = _newest(written.snapshots)
    base, major = Path("base") / original(newest.id), newest.major
    program_folders = [f"/usr/lib/postgresql/{major}/bin", f"/usr/pgsql-{major}/bin", f"/usr/lib/postgresql{major}/bin"]
    if written.programs is not None and str(written.programs) not in program_folders:
        program_folders.insert(0, _quoted(written.programs))
    # pg_ctl passes its paths to a shell in double quotes, and does not escape special characters.
    data_dir = "recovered" if _SPECIAL.intersection(str(written.to)) else '"$PWD/recovered"'
    return f"""\
cd {_quoted(written.to)}
BASE={base}
PGDATA={data_dir}
PATH={":".join(program_folders)}:$PATH
mkdir -m 700 "$PGDATA" && touch "$PGDATA/recovery.conf" &&
cp -a "$BASE/." "$PGDATA" &&
cp -a "$BASE-{SETTINGS}/." "$PGDATA" &&
{_tablespace_commands(written)}touch "$PGDATA/recovery.signal" &&
cat >> "$PGDATA/postgresql.auto.conf" <<'END' &&
{restore_command(written.to / "wal")}
recovery_target_timeline = 'latest'
recovery_target_action = 'promote'
synchronous_standby_names = ''
primary_conninfo = ''
archive_mode = 'off'
unix_socket_directories = '/tmp'
unix_socket_permissions = 0700
{conf_lines(written.limits)}END
sh {SCRIPT} "$PGDATA" &&
pg_ctl start -w -t 3600 -D "$PGDATA" -l "$PGDATA.log"
"""


def _tablespace_commands(written: EjectedData) -> str:
    """Return the shell commands that give each tablespace a new folder.

    They cover the tablespaces that any of the base backups links to, and those that the WAL creates.
    """
    text = _COPY_TABLESPACES if any(each.tablespaces for each in written.snapshots) else ""
    newest = _newest(written.snapshots)
    created = created_tablespaces(between(written.found, newest.start, written.wal_end))
    for oid in dict.fromkeys(each.oid for each in created):
        link, folder = f'"$PGDATA/pg_tblspc/{oid}"', f'"$PGDATA-{oid}"'
        text += f'{{ [ -L {link} ] || {{ mkdir -m 700 {folder} && ln -s "$(realpath {folder})" {link}; }}; }} &&\n'
    return text


def _limits_note(limits: Mapping[str, str]) -> str:
    """Return the README's paragraph on the settings that were raised for the replay, or "" if none were."""
    if not limits:
        return ""
    return f"""
The replay needs more than the old server had at the end for: {", ".join(limits)}.
To lower them again, remove these lines from the end of `postgresql.auto.conf`, and restart.
"""


def _earlier_targets(found: Sequence[WholeRecord]) -> str:
    """Return the README's paragraphs on what a recovery to an earlier moment has to know about this WAL.

    They name the tablespaces that the WAL creates, and the statements that change files before their commit.
    """
    text = ""
    if created := created_tablespaces(found):
        oids = ", ".join(str(each.oid) for each in created)
        text += f"""
The WAL creates these tablespaces: {oids}. It names no folders, so that a replay cannot write into those of
the old server. With an older base backup, add `mkdir` and `ln` as above for each that it lacks.
"""
    if statements := first_records(found):
        rows = "".join(f"    {each.record.start}  {statement(each)!r}\n" for each in statements)
        text += f"""
These statements change files before their commit, and `recovery_target_time` stops only at a commit. For the moment
before one of them, use its position as `recovery_target_lsn`, with `recovery_target_inclusive = off`:

{rows}"""
    return text


def _files_section(sets: Sequence[ExportedSet]) -> str:
    """Return the README's section on where to copy the application's files, or "" if none were exported."""
    if not sets:
        return ""
    current = [each for each in sets if not each.retired]
    rows = "\n".join(f"| `{FILES}/{each.name}` | `{shown_path(each.original)}` | {each.files:,} |" for each in current)
    problems = "".join(f"\nIncomplete: {each.name}: {line}\n" for each in sets for line in each.problems)
    problems += "".join(f"\nDo not copy `{FILES}/{each.name}`: {each.retired}.\n" for each in sets if each.retired)
    return f"""
## The application's files
These belong to the end of the WAL, and are not encrypted. Copy them to their places first, as root with `cp -a`:
that keeps their owners, which the `chown` below changes.

| here | was at | files |
|---|---|---|
{rows}
{problems}
For an earlier recovery target, add those in `{DELETED_FILES}/` with `cp -an`: the last content of each deleted file.
Earlier versions of overwritten files are not exported.
"""


def readme(written: EjectedData) -> str:
    """Return the text of the export's README.md, which explains how to recover with stock PostgreSQL."""
    newest = _newest(written.snapshots)
    rows = "\n".join(
        f"| `base/{original(each.id)}` | {each.stopped:%Y-%m-%d %H:%M:%S} UTC | {each.major} | {each.stop} "
        f"| {each.timeline} |"
        for each in sorted(written.snapshots, key=lambda each: each.stop)
    )
    skipped = "".join(f"\nSkipped: {name}: {why}." for name, why in sorted(written.skipped.items()))
    needs = "".join(f"- {each.what}" + f": `{each.command}`" * bool(each.command) + "\n" for each in written.needs)
    base = _quoted(written.to / "base" / original(newest.id))
    return f"""\
# PostgreSQL backups, exported from store {written.store} by threefold eject

This folder has plain base backups and WAL files. Stock PostgreSQL can recover from them without other software.
Database system {written.system_identifier}; WAL from {written.wal_start} to {written.wal_end} on timeline
{written.timeline}.

| base backup | taken at | PostgreSQL | consistent from | timeline |
|---|---|---|---|---|
{rows}
{skipped}{_files_section(written.files)}
## What the machine needs
{needs}
## Recover
The commands need PostgreSQL {newest.major} and the user that it runs as, not root. That user has to own this folder; as
root: `chown -R postgres {_quoted(written.to)}`, then `su postgres`.
```
{commands(written)}```
`{SCRIPT}` replays the WAL before a client can connect. If this machine sorts text differently than the old server did,
it runs REINDEX for the affected indexes, or names the rows that prevent that; without it, queries would miss rows.
After such an error, no server can start on the folder. To open it nevertheless and repair it, delete the line with
`data_directory` at the end of its `postgresql.conf`, and run the last command. Keep the application stopped until you
have corrected the named rows, and `reindexdb --all` has succeeded.

The server listens on port {written.port}; for another one add `-o "-p 5433"` to the last line.
`psql -h /tmp -p {written.port} postgres` connects to it. Only this user can
connect there, because `pg_hba.conf` has the old server's rules, which may not require a password. With `recovery.conf`,
an incomplete copy cannot start.
{_limits_note(written.limits)}
Before you run the commands, you can change:
- the folder of the database: `PGDATA`;
- the recovery target: add `recovery_target_time = '2026-11-24 12:00:00+00'` (or `recovery_target_lsn`) above `END`, and
  set `BASE` to the newest base backup that was taken before it;
- the path of this folder, if you have moved it: in the first line and in `restore_command`;
- subscriptions, which must not start while the old server runs: add `max_logical_replication_workers = 0`.
{_earlier_targets(written.found)}
`base/ID-{SETTINGS}` has the settings files, without references to the old machine. Those of the newest base backup
are from the end of the WAL, and `documents/settings/` has each change. To check the newest base backup:
`pg_verifybackup --no-parse-wal --ignore tablespace_map {base}`.

## Documents
`documents/` has the drill reports, the disaster plan, the timelines of incidents, the log of call switches,
Threefold's settings, and the primary's after each reload, if {written.store} held any. They are not encrypted.
Settings can contain passwords.

## Limits of a single store
Every byte here was verified. But the log may continue after {written.wal_end}: changes that were confirmed while
{written.store} was behind are only on the other two stores.
"""


def _newest(snapshots: Sequence[Summary]) -> Summary:
    """Return the snapshot with the highest stop LSN, from which the README's commands recover."""
    return max(snapshots, key=lambda each: each.stop)


def _quoted(path: Path) -> str:
    """Return a path quoted for a POSIX shell."""
    return shlex.quote(str(path))
