"""The checks of `threefold check`: does the primary's configuration make commits wait for two of three stores?

Pure: it gets facts and returns findings. Each finding has the exact statement to run, because Threefold itself never
alters a primary (invariant 10). A setting that breaks the guarantee fails the check. A setting that matters only during
a disaster gives a warning.

The most important setting is synchronous_standby_names: our acknowledgement must be in *every* set of standbys that
lets a commit return. ``ANY 1 (threefold)`` ensures that; ``ANY 1 (threefold, other)`` does not, and neither does
``FIRST 1`` with more than one name (PostgreSQL documentation, "Synchronous Replication"). Each files agent is one more
required name: ``FIRST 2 (threefold, threefold_files)``.

synchronous_commit says what a commit waits for. With durability ``sync`` it has to be ``on``. With ``async`` it has to
be ``remote_write``, because the write position may then be ahead of the settled one, by max_lag at most
(protect/leader/stream.py).

The owner of a database must also be able to drop, rename and restore it without regard to Threefold.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from datetime import timedelta

from threefold.health.rules.protection import SERVER_STARTING
from threefold.kernel.output.finding import Finding, Severity, Trait, slug
from threefold.kernel.output.remedy import Command, Remedy
from threefold.kernel.output.sql_text import identifier
from threefold.kernel.postgres_versions import MAJORS
from threefold.postgres.server.slot_limits import MIN_LIMIT_MB, slot_limit
from threefold.protect.primary import manager_advice as advice
from threefold.protect.primary.agent_links import agent_command
from threefold.protect.primary.cluster_manager import Tool, is_ours
from threefold.protect.primary.commit_rules import FILES_STANDBY, canonical, listed_standbys, our_ack_is_required
from threefold.protect.primary.primary_facts import Facts, Override, StandbyFacts
from threefold.storage.vault.server_record import grant_rules, revoke_rules

_MIN_SLOT_KEEP_MB = 4 * 1024
_MIN_WAL_SENDER_TIMEOUT_MS = 10_000
_MIN_INCREMENTAL_BYTES = 10**9  # a smaller database is read in seconds
_DAY = timedelta(days=1)


def judge(
    facts: Facts,
    *,
    sync: bool,
    application_name: str,
    snapshot_interval: timedelta | None = None,
    agents: tuple[str, ...] = (),
    awaited: tuple[str, ...] = (),
    is_starting: bool = False,
) -> list[Finding]:
    """Check the primary's facts against the rules for one server, and return a finding for each, passed or not.

    The findings are in the best order for solving them. `judge_cluster` has the rules for a cluster.

    ``sync`` is false for durability ``async``. ``application_name`` is the DRaaS server's standby name. ``agents`` has
    the standby names of all files agents, and ``awaited`` those that commits are meant to wait for.
    ``is_starting`` means that a DRaaS server runs on this machine, and does not lead yet.
    """
    return [
        *_primary(facts),
        *_rights(facts),
        *_capacity(facts, application_name, agents),
        *_commits_wait(facts, application_name, awaited, sync=sync, is_starting=is_starting),
        *_shared_names(facts, application_name),
        *_what_commits_wait_for(facts, sync=sync),
        *_safety_of_pages(facts),
        *_slot_and_link(facts),
        *session_findings(facts),
        *_contents(facts),
        *_wal_summaries(facts, snapshot_interval or _DAY),
        *_pending(facts),
    ]


def names_remedy(facts: Facts, agents: Iterable[str], us: str) -> str:
    """Write the steps that make commits wait for the DRaaS server ``us`` and for the files ``agents``."""
    wanted = advice.standby_names(facts.manager, agents, current=facts.settings[advice.NAMES], us=us)
    return advice.change(facts.manager, {advice.NAMES: wanted}, slot="" if facts.slot_is_shared else facts.slot)


# --- the server and our role ---


def _primary(facts: Facts) -> Iterator[Finding]:
    """Check that the server has a supported version, takes writes, and is reached without a pooler."""
    version = facts.settings["server_version"].split()[0]
    remedy = f"-- PostgreSQL {MAJORS[0]} to {MAJORS[-1]} can be protected: pg_upgrade"
    yield _finding(facts.major in MAJORS, "version", f"PostgreSQL {version}", f"PostgreSQL {version}", remedy)
    remedy = "-- in threefold.toml: name the primary in [system] dsn, not a standby"
    if facts.manager is not None:
        remedy = f"-- in threefold.toml: name every node of the {facts.manager} in [system] dsn"
    yield _finding(not facts.in_recovery, "primary", "it takes writes", "it is in recovery: a standby", remedy)
    if facts.pooled:
        cause = "a pooler or proxy answers for the primary"
        effect = "the protection would depend on it"
        remedy = "-- in threefold.toml: name the host and port of PostgreSQL itself in [system] dsn"
        yield Finding("connection-pooler", Severity.WARNING, cause, remedy, effect, subject="connection pooler")


def _rights(facts: Facts) -> Iterator[Finding]:
    """Check that our role may replicate, has pg_monitor, and may read the rules of pg_hba.conf."""
    role = identifier(facts.role)
    who = facts.role
    yield _finding(
        facts.replication, "role", f"{who} may replicate", f"{who} may not replicate", f"ALTER ROLE {role} REPLICATION;"
    )
    yield _finding(
        facts.monitor,
        "monitoring",
        f"{who} sees the server's settings and statistics",
        f"{who} lacks pg_monitor",
        f"GRANT pg_monitor TO {role};",
        warning="this check and `threefold status` cannot see everything",
    )
    if not facts.reads_rules:
        cause = f"{who} may not read the rules"
        effect = "their changes after a snapshot are not recovered"
        remedy = f"-- in the database postgres:\n{grant_rules(who)}"
        yield Finding("access-rules", Severity.WARNING, cause, remedy, effect, subject="pg_hba.conf")


def _capacity(facts: Facts, us: str, agents: tuple[str, ...]) -> Iterator[Finding]:
    """Check wal_level, and that enough WAL senders and replication slots are free for Threefold's processes."""
    level = facts.settings["wal_level"]
    if level in {"replica", "logical"}:
        yield Finding("wal-severity", Severity.OK, f"wal_level is {level}", subject="wal_level")
    else:
        yield _set(
            facts, "wal_level", Severity.CRITICAL, f"{level} omits data that recovery needs", "replica", restart=True
        )
    absent = sum(not _streams(facts, each) for each in agents)  # each needs a sender and a temporary slot
    own_senders = 1 if _streams(facts, us) else 2  # one for a base backup, and one for the DRaaS server if it is absent
    own_slots = 0 if facts.slot in facts.slots else 1
    for name, used, needed in (
        ("max_wal_senders", facts.wal_senders, own_senders + absent),
        ("max_replication_slots", len(facts.slots), own_slots + absent),
    ):
        limit = int(facts.settings[name])
        in_use = f"{used} of {limit} in use"
        if name == "max_wal_senders" and facts.reserves:
            in_use += f", {facts.reserves} more in the guard's reserve"
        if limit - used >= needed:
            yield Finding(slug(name), Severity.OK, in_use, subject=name)
        else:
            cause = f"{in_use}, and {needed} more needed"
            yield _set(facts, name, Severity.CRITICAL, cause, str(used + needed + 2), restart=True)


# --- whether commits wait, and for what ---


def _commits_wait(
    facts: Facts, us: str, agents: tuple[str, ...], *, sync: bool, is_starting: bool
) -> Iterator[Finding]:
    """Check that synchronous_standby_names makes every commit wait for the DRaaS server and the files ``agents``.

    It also warns if commits wait for a standby of ours that is not connected.
    """
    name = "synchronous_standby_names"
    names = facts.settings["synchronous_standby_names"]
    listed = listed_standbys(names)
    streams = _streams(facts, us)
    wanted = names_remedy(facts, agents, us)
    replaced = advice.replaced_standbys(
        facts.manager, names, advice.standby_names(facts.manager, agents, current=names, us=us)
    )
    note = f". {replaced}" if replaced else ""
    unready = " and ".join(f"`{agent_command(each)}`" for each in agents if not _confirms(facts, each))
    later = f"; change this once {unready} confirms, or they hang" if unready else ""
    broken = Severity.CRITICAL if sync else Severity.WARNING
    if not our_ack_is_required(names, us):
        if us.lower() in listed or ("*" in names and (streams or facts.manager is None)):
            cause = "lets a save return once another standby confirms it, before it is on two storage servers"
            yield Finding("standby-names-bypass", broken, f"{names!r} {cause}{later}{note}", wanted, subject=name)
        elif streams:
            yield Finding(
                "standby-names", broken, f"saves do not wait for Threefold{later}{note}", wanted, subject=name
            )
        else:
            once = "`threefold protect` streams" + (f" and {unready} confirms" if unready else "")
            cause = f"saves do not wait for Threefold yet; change this once {once}, or they hang{note}"
            yield Finding("standby-names", Severity.WARNING, cause, wanted, subject=name)
        return
    if unlisted := [each for each in agents if each not in listed]:
        cause = f"saves do not wait for the files of {', '.join(unlisted)}{later}"
        yield Finding("standby-names-files", Severity.WARNING, cause, wanted, subject=name)
    else:
        yield Finding("standby-names", Severity.OK, f"every save waits for {' and '.join((us, *agents))}", subject=name)
    if is_starting and not _confirms(facts, us):
        yield replace(
            SERVER_STARTING,
            id=f"standby-absent/{us}",
            severity=Severity.WARNING,
            consequence="saves wait",
            subject="standby",
        )
        # An agent that has not confirmed yet needs the stores too.
        listed = tuple(each for each in listed if each not in agents or not _streams(facts, each))
    elif not streams:
        cause = f"every save waits for {us}, which is not connected"
        yield Finding(
            f"standby-absent/{us}",
            Severity.WARNING,
            cause,
            Remedy("-- shell: ", Command("protect")),
            consequence="saves hang until `threefold protect` runs",
            subject="standby",
            plain_consequence="saves hang until Threefold runs",
        )
    yield from _listed_agents(facts, listed, agents, wanted)
    if facts.manager is None:  # a manager also lists names that need not be connected
        yield from _absent_standbys(facts, [each for each in dict.fromkeys(listed) if not is_ours(each, us)])


def _absent_standbys(facts: Facts, others: Sequence[str]) -> Iterator[Finding]:
    """Warn of each of the user's own standbys that every commit waits for, and that is not connected."""
    for other in others:
        if not _streams(facts, other):
            yield Finding(
                f"standby-absent/{other}",
                Severity.WARNING,
                f"every save waits for {other}, which is not connected",
                remedy="-- start that standby, or take it out of synchronous_standby_names",
                consequence="saves hang until it runs, also with max_wait",
                subject="standby",
            )


def _listed_agents(facts: Facts, listed: tuple[str, ...], agents: tuple[str, ...], wanted: str) -> Iterator[Finding]:
    """Check each files agent in synchronous_standby_names: it has to be configured, connected, and confirming.

    ``agents`` are those that commits are meant to wait for, and ``wanted`` is the remedy that lists only them.
    """
    for agent in dict.fromkeys(each for each in listed if each.startswith(FILES_STANDBY)):
        connected = _streams(facts, agent)
        if agent not in agents:
            cause = f"every save waits for {agent}, but no [[files]] here waits for that agent"
            severity, effect = (Severity.WARNING, "") if connected else (Severity.CRITICAL, "saves hang")
            yield Finding(
                f"standby-unknown/{agent}", severity, cause, wanted, effect, subject="synchronous_standby_names"
            )
        elif not connected:
            cause = f"every save waits for {agent}, which is not connected"
            effect = "saves hang until it runs"
            yield Finding(
                f"standby-absent/{agent}",
                Severity.WARNING,
                cause,
                Remedy("-- shell: ", agent_command(agent)),
                effect,
                subject="standby",
            )
        elif not _confirms(facts, agent):
            cause = f"every save waits for {agent}, which has not confirmed yet"
            effect = "saves hang until its first scan is on two stores"
            yield Finding(f"standby-scanning/{agent}", Severity.WARNING, cause, consequence=effect, subject="standby")


def _shared_names(facts: Facts, us: str) -> Iterator[Finding]:
    """Fail the check if two connected standbys share our name or another name in synchronous_standby_names.

    PostgreSQL counts connections: a second one with any listed name can confirm in the place of ours.
    """
    for name in dict.fromkeys((us.lower(), *listed_standbys(facts.settings["synchronous_standby_names"]))):
        same = sum(each.state not in {"startup", "backup"} for each in _named(facts, name))
        if same > 1:
            cause = f"{same} standbys have the application_name {name}"
            effect = "they can confirm saves in our place"
            remedy = "-- give the others another application_name"
            yield Finding(
                f"standby-name-shared/{name}", Severity.CRITICAL, cause, remedy, effect, subject="application_name"
            )


def _named(facts: Facts, name: str) -> list[StandbyFacts]:
    """Return the connected standbys whose application_name is ``name``, in upper or lower case."""
    return [each for each in facts.standbys if each.application_name.lower() == name.lower()]


def _streams(facts: Facts, name: str) -> bool:
    """Decide whether a standby of this name is connected to the primary, in any state."""
    return bool(_named(facts, name))


def _confirms(facts: Facts, name: str) -> bool:
    """Decide whether a standby of this name streams, and has reported a flush position."""
    return any(each.state == "streaming" and each.confirms for each in _named(facts, name))


_HANGS = "waits until a standby has replayed the save, which storage servers never do: every save would hang"
_LOCAL = "waits at most for the primary's own disk: the last saves are lost with the site"
_SYNC = {
    "on": (Severity.OK, "saves wait until they are on two storage servers"),
    "remote_write": (Severity.WARNING, "has the same effect with durability = sync, but would not with async"),
}
_ASYNC = {
    "remote_write": (Severity.OK, "saves wait only while the storage servers are more than max_lag behind"),
    "on": (Severity.WARNING, "waits until each save is on two storage servers, as durability = sync does"),
}


def _what_commits_wait_for(facts: Facts, *, sync: bool) -> Iterator[Finding]:
    """Check that synchronous_commit suits the durability, on the server and in each role's or database's override."""
    name = "synchronous_commit"
    wanted = "on" if sync else "remote_write"
    known = (_SYNC if sync else _ASYNC) | {
        "remote_apply": (Severity.CRITICAL, _HANGS),
        "local": (Severity.CRITICAL, _LOCAL),
        "off": (Severity.CRITICAL, _LOCAL),
    }
    for override, value in _values(facts, name):
        severity, meaning = known.get(canonical(value), (Severity.WARNING, "is unknown to this version of Threefold"))
        if override is None:
            cause = f"{value}: {meaning}"
            if severity is Severity.OK:  # with durability async, a disaster loses the newest commits
                yield Finding(slug(name), severity, cause, subject=name, traits=() if sync else (Trait.LIMIT,))
            else:
                yield _set(facts, name, severity, cause, wanted)
        elif severity is not Severity.OK:
            # This may be intended, for example for an import that can be repeated: only a value that hangs fails.
            severity = Severity.CRITICAL if canonical(value) == "remote_apply" else Severity.WARNING
            yield _overridden(override, severity, f"{value} {meaning}")


# --- data safety on the primary, and WAL kept for the replication slot ---


def _checksums_remedy(facts: Facts) -> str:
    """Say how to enable data checksums. The packages of Debian and yum.postgresql.org keep the program off the PATH."""
    tool = facts.manager.tool if facts.manager else None
    if tool is Tool.CLOUDNATIVEPG:
        return "-- only a new Cluster can have them: spec.bootstrap.initdb.dataChecksums"
    folder = facts.settings.get("data_directory", "")
    programs = ""
    if re.search(r"\((Debian|Ubuntu) ", facts.settings["server_version"]):
        programs = f"/usr/lib/postgresql/{facts.major}/bin/"
    elif folder.startswith(f"/var/lib/pgsql/{facts.major}/"):
        programs = f"/usr/pgsql-{facts.major}/bin/"
    when = "on each node in turn, while it is a stopped replica" if tool else "with the server stopped"
    return f"-- shell, as postgres, {when}: {programs}pg_checksums --enable -D {shlex.quote(folder or 'DATA_FOLDER')}"


def _safety_of_pages(facts: Facts) -> Iterator[Finding]:
    """Check the settings that protect the primary's own pages: fsync, full_page_writes and data_checksums."""
    for name, danger in (
        ("fsync", "a crash of the primary's machine damages its files"),
        ("full_page_writes", "a crash leaves half-written pages, which WAL cannot repair"),
    ):
        if facts.settings[name] == "on":
            yield Finding(slug(name), Severity.OK, f"{name} is on", subject=name)
        else:
            yield _set(facts, name, Severity.CRITICAL, f"off: {danger}", "on")
    yield _finding(
        facts.settings["data_checksums"] == "on",
        "data_checksums",
        "data_checksums is on",
        "off",
        _checksums_remedy(facts),
        warning="bytes that a failing disk changes reach the snapshots unnoticed",
    )


def _slot_and_link(facts: Facts) -> Iterator[Finding]:
    """Check wal_sender_timeout, and the settings that limit how long our replication slot keeps its WAL."""
    name = "wal_sender_timeout"
    timeout_ms = int(facts.settings.get("wal_sender_timeout", -1))
    if timeout_ms < 0:
        cause = "the server's value is unknown, because the role overrides it"
        yield Finding(
            slug(name), Severity.WARNING, cause, f"ALTER ROLE {identifier(facts.role)} RESET {name};", subject=name
        )
    elif timeout_ms == 0:
        yield _set(
            facts, name, Severity.WARNING, "0: a connection that broke silently occupies the slot for hours", "60s"
        )
    elif timeout_ms < _MIN_WAL_SENDER_TIMEOUT_MS:
        yield _set(facts, name, Severity.WARNING, f"{timeout_ms} ms: a short delay ends the stream", "60s")
    else:
        yield Finding(slug(name), Severity.OK, f"{timeout_ms // 1000} s", subject=name)
    yield _slot_limit(facts)
    name = "idle_replication_slot_timeout"
    if facts.settings.get(name, "0") != "0":
        cause = "after an outage of Threefold of this length the slot is lost, and protect takes a new snapshot"
        yield _set(facts, name, Severity.WARNING, cause, "0")


def _slot_limit(facts: Facts) -> Finding:
    """Check max_slot_wal_keep_size. A small limit is a fault only if the disk has room for more than twice as much."""
    name = "max_slot_wal_keep_size"
    keep_mb = int(facts.settings[name])
    affordable_mb = max((facts.free_bytes or 0) // 4 // 2**20, MIN_LIMIT_MB)
    if keep_mb < 0:
        cause = "no limit: while Threefold is down, WAL fills the primary's disk"
    elif keep_mb < min(_MIN_SLOT_KEEP_MB, affordable_mb):
        cause = f"{keep_mb} MB: after a short outage of Threefold the slot is lost, and protect takes a new snapshot"
    else:
        kept = f"{keep_mb} MB" if keep_mb < _MIN_SLOT_KEEP_MB else f"{keep_mb // 1024} GB"
        return Finding(slug(name), Severity.OK, f"at most {kept} of WAL are kept for Threefold", subject=name)
    if facts.free_bytes is None:
        return _set(facts, name, Severity.WARNING, f"{cause}; as SIZE, choose half of the free space", "SIZE")
    return _set(facts, name, Severity.WARNING, cause, slot_limit(facts.free_bytes))


def _pending(facts: Facts) -> Iterator[Finding]:
    """Warn about changed settings that take effect only after a restart."""
    if facts.pending_restart:
        names = ", ".join(facts.pending_restart)
        yield Finding(
            "pending-restart",
            Severity.WARNING,
            f"changed, but not in force until a restart: {names}",
            advice.restart_nodes(facts.manager),
            subject="restart",
        )


# --- what a recovery restores, and the programs that it needs ---


def _contents(facts: Facts) -> Iterator[Finding]:
    """Report what matters for a recovery in the databases' contents, such as invalid indexes.

    It also names unreadable databases, tablespaces, WAL archiving and the total size.
    """
    for database in facts.databases:
        if database.unseen:
            cause = f"database {database.name} could not be checked: {database.unseen}"
            remedy = f"GRANT CONNECT ON DATABASE {identifier(database.name)} TO {identifier(facts.role)};"
            yield Finding(f"database-unchecked/{database.name}", Severity.WARNING, cause, remedy, subject="databases")
        if indexes := database.invalid_indexes:
            cause = f"unique indexes of {database.name} are invalid, and may accept duplicates: {_first_names(indexes)}"
            remedy = "\n".join(f"REINDEX INDEX {index};" for index in indexes)
            remedy += "\n-- if that finds duplicates, remove them first, or drop the index"
            yield Finding(
                f"invalid-indexes/{database.name}", Severity.WARNING, cause, remedy, subject="invalid indexes"
            )
    if facts.tablespaces:
        yield Finding(
            "tablespaces",
            Severity.OK,
            f"included in snapshots: {_first_names(facts.tablespaces)}",
            subject="tablespaces",
        )
    if facts.settings["archive_mode"] != "off":
        cause = "WAL is archived elsewhere as well; a recovered copy does not archive there"
        yield Finding("archive-mode", Severity.OK, cause, subject="archive_mode")
    if facts.size_bytes is not None:
        yield Finding("size", Severity.OK, f"{facts.size_bytes / 1e9:.2f} GB", subject="size")


def _wal_summaries(facts: Facts, snapshot_interval: timedelta) -> Iterator[Finding]:
    """Check that the primary keeps the WAL summaries with which a snapshot reads only the changed blocks."""
    name = "summarize_wal"
    if name not in facts.settings:
        return
    if facts.settings[name] != "on":
        cause = "off: every snapshot reads the whole database"
        small = facts.size_bytes is not None and facts.size_bytes < _MIN_INCREMENTAL_BYTES
        yield (
            Finding(slug(name), Severity.OK, f"{cause}, which is small", subject=name)
            if small
            else _set(facts, name, Severity.WARNING, cause, "on")
        )
        return
    yield Finding(slug(name), Severity.OK, "on: snapshots read only the changed blocks", subject=name)
    name = "wal_summary_keep_time"
    minutes = int(facts.settings[name])  # 0: for ever
    if minutes and timedelta(minutes=minutes) <= snapshot_interval:
        cause = f"{minutes} min: WAL summaries expire before the next snapshot, which then reads the whole database"
        yield _set(facts, name, Severity.WARNING, cause, f"{max(10, 2 * snapshot_interval.days + 2)}d")


# --- helpers ---


def _values(facts: Facts, name: str) -> Iterator[tuple[Override | None, str]]:
    """Yield every value of the setting ``name``, each with the override that sets it.

    The server's own value comes first, with None. The values of ALTER DATABASE and ALTER ROLE follow.
    """
    if name in facts.settings:
        yield None, facts.settings[name]
    yield from ((override, override.value) for override in facts.overrides if override.name == name)


def _finding(good: bool, name: str, fine: str, cause: str, remedy: str, *, warning: str = "") -> Finding:
    """Build a good finding with the text ``fine`` if ``good`` is true, and otherwise a bad one with its remedy.

    A bad one fails the check, unless ``warning`` gives its milder consequence.
    """
    if good:
        return Finding(slug(name), Severity.OK, fine, subject=name)
    return Finding(
        slug(name),
        Severity.WARNING if warning else Severity.CRITICAL,
        cause,
        remedy=remedy,
        consequence=warning,
        subject=name,
    )


def _set(facts: Facts, name: str, severity: Severity, text: str, value: str, *, restart: bool = False) -> Finding:
    """Build a finding whose remedy sets the server's setting ``name`` to ``value``.

    ``text`` has the cause and, after a colon, any consequence: "off: every snapshot reads the whole database".
    """
    cause, _, effect = text.partition(": ")
    remedy = advice.change(facts.manager, {name: value}, restart=restart)
    return Finding(slug(name), severity, cause, remedy=remedy, consequence=effect, subject=name)


def _overridden(override: Override, severity: Severity, text: str) -> Finding:
    """Build a finding about a role's or database's override of a setting, whose remedy removes the override."""
    cause, _, effect = text.partition(": ")
    scope = f"{override.role or 'all'}@{override.database or 'all'}"
    return Finding(
        f"{slug(override.name)}/{scope}",
        severity,
        cause,
        override.reset,
        effect,
        subject=f"{override.name} of {override.whose}",
    )


def _first_names(names: Iterable[str], max_names: int = 5) -> str:
    """Join the first few names for a message, followed by how many more there are."""
    listed = list(names)
    more = f" and {len(listed) - max_names} more" if len(listed) > max_names else ""
    return ", ".join(listed[:max_names]) + more


def session_findings(facts: Facts) -> Iterator[Finding]:
    """Report what ties our role to an application's database: its only login, or its grant on the access rules."""
    if not facts.has_maintenance_login:
        yield Finding(
            "maintenance-database",
            Severity.WARNING,
            f"{facts.role} can log in neither to the database postgres nor to template1",
            "-- admit the role to the database postgres in pg_hba.conf, and:\n"
            f"GRANT CONNECT ON DATABASE postgres TO {identifier(facts.role)};",
            "max_wait, status and snapshots fail while the database of [system] dsn is being copied, or is gone",
            subject="database postgres",
        )
    if names := ", ".join(facts.misplaced_grants):
        yield Finding(
            "grant-in-dumps",
            Severity.WARNING,
            f"the right of {facts.role} to read the access rules is granted in {names}",
            Remedy(
                "-- ",
                Command("up", "--admin", facts.superuser).quoted,
                f" moves it. By hand, in postgres:\n{grant_rules(facts.role)}\n",
                f"-- and in {names}:\n{revoke_rules(facts.role)}",
            ),
            "only a superuser can restore a dump of it without errors",
            subject="dumps",
        )
