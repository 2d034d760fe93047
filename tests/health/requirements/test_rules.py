"""The preflight of a primary: correct settings pass, and each problem has a remedy."""

import re
import shlex
from dataclasses import replace
from datetime import timedelta

import pytest

from threefold.cli.shared.wrapping import wrap
from threefold.health.requirements.rules import judge
from threefold.kernel.output.finding import Finding, Severity
from threefold.protect.primary.commit_rules import our_ack_is_required, parse_standby_names
from threefold.protect.primary.primary_facts import DatabaseFacts, Facts, Override, StandbyFacts

SETTINGS = {
    "archive_mode": "off",
    "data_checksums": "on",
    "fsync": "on",
    "full_page_writes": "on",
    "idle_replication_slot_timeout": "0",
    "max_replication_slots": "10",
    "max_slot_wal_keep_size": "51200",
    "max_wal_senders": "10",
    "server_version": "18.6 (Debian 18.6-1)",
    "server_version_num": "180006",
    "shared_preload_libraries": "pg_stat_statements",
    "summarize_wal": "on",
    "synchronous_commit": "on",
    "synchronous_standby_names": "ANY 1 (threefold)",
    "wal_level": "replica",
    "wal_sender_timeout": "60000",
    "wal_summary_keep_time": "14400",
}
DRAAS_SERVER = StandbyFacts("threefold", "streaming", "quorum")
GOOD = Facts(
    role="threefold",
    replication=True,
    monitor=True,
    in_recovery=False,
    settings=SETTINGS,
    standbys=(DRAAS_SERVER,),
    wal_senders=1,
    slots=("threefold",),
    databases=(DatabaseFacts("crm"),),
    size_bytes=10**9,
)


def bad(facts: Facts, *, sync: bool = True) -> list[Finding]:
    findings = judge(facts, sync=sync, application_name="threefold")
    return [finding for finding in findings if finding.severity is not Severity.OK]


def with_settings(**settings: str) -> Facts:
    return replace(GOOD, settings=SETTINGS | settings)


def test_a_correct_primary_has_no_findings() -> None:
    assert bad(GOOD) == []
    assert bad(with_settings(synchronous_commit="remote_write"), sync=False) == []


@pytest.mark.parametrize(
    ("limit_mb", "free_mb", "advice"),
    [
        (296, 592, None),
        (296, 140, None),
        (296, None, None),
        (296, 2000, "1000MB"),
        (-1, 600, "300MB"),
        (-1, None, "SIZE"),
    ],
)
def test_the_advice_on_the_slots_limit_fits_the_disk(limit_mb: int, free_mb: int | None, advice: str | None) -> None:
    facts = replace(with_settings(max_slot_wal_keep_size=str(limit_mb)), free_bytes=free_mb and free_mb * 2**20)
    assert [finding.remedy.split("'")[1] for finding in bad(facts)] == ([advice] if advice else [])


def test_wal_summaries_are_advised_for_a_large_database_and_for_longer_than_the_snapshot_interval() -> None:
    assert bad(replace(with_settings(summarize_wal="off"), size_bytes=10**8)) == []
    assert bad(with_settings(wal_summary_keep_time="0")) == []
    findings = judge(GOOD, sync=True, application_name="threefold", snapshot_interval=timedelta(days=14))
    (remedy,) = (finding.remedy for finding in findings if finding.remedy)
    assert "wal_summary_keep_time = '30d'" in remedy


@pytest.mark.parametrize(
    ("setting", "value", "level"),
    [
        ("wal_level", "minimal", Severity.CRITICAL),
        ("fsync", "off", Severity.CRITICAL),
        ("full_page_writes", "off", Severity.CRITICAL),
        ("data_checksums", "off", Severity.WARNING),
        ("summarize_wal", "off", Severity.WARNING),
        ("wal_summary_keep_time", "600", Severity.WARNING),
        ("max_wal_senders", "1", Severity.CRITICAL),
        ("wal_sender_timeout", "0", Severity.WARNING),
        ("wal_sender_timeout", "2000", Severity.WARNING),
        ("max_slot_wal_keep_size", "-1", Severity.WARNING),
        ("max_slot_wal_keep_size", "32", Severity.WARNING),
        ("idle_replication_slot_timeout", "86400", Severity.WARNING),
        ("synchronous_commit", "remote_apply", Severity.CRITICAL),
        ("synchronous_commit", "local", Severity.CRITICAL),
        ("synchronous_commit", "off", Severity.CRITICAL),
        ("synchronous_commit", "remote_write", Severity.WARNING),
        ("synchronous_standby_names", "", Severity.CRITICAL),
        ("synchronous_standby_names", "ANY 1 (threefold, other)", Severity.CRITICAL),
        ("synchronous_standby_names", "*", Severity.CRITICAL),
    ],
)
def test_wrong_settings_are_reported_with_a_remedy(setting: str, value: str, level: Severity) -> None:
    (finding,) = bad(with_settings(**{setting: value}))
    assert (finding.subject, finding.severity) == (setting, level)
    assert setting in finding.remedy or "pg_checksums" in finding.remedy


@pytest.mark.parametrize(
    ("version", "folder", "programs"),
    [
        ("18.6 (Debian 18.6-1)", "/var/lib/postgresql/18/main", "/usr/lib/postgresql/18/bin/"),
        ("18.6", "/var/lib/pgsql/18/data", "/usr/pgsql-18/bin/"),
        ("18.6", "/srv/our data", ""),
    ],
)
def test_the_command_for_checksums_can_be_copied(version: str, folder: str, programs: str) -> None:
    (finding,) = bad(with_settings(data_checksums="off", server_version=version, data_directory=folder))
    _, command = wrap(f"  → {finding.remedy}", 80).replace("\\\n", "").splitlines()
    assert shlex.split(command) == [f"{programs}pg_checksums", "--enable", "-D", folder]


def test_the_remedy_sets_the_required_standby_names() -> None:
    (finding,) = bad(with_settings(synchronous_standby_names=""))
    assert (
        finding.remedy == "ALTER SYSTEM SET synchronous_standby_names = 'ANY 1 (threefold)'; SELECT pg_reload_conf();"
    )


def test_before_the_first_stream_missing_standby_names_are_a_warning() -> None:
    fresh = replace(with_settings(synchronous_standby_names=""), standbys=(), wal_senders=0, slots=())
    (finding,) = bad(fresh)
    assert finding.severity is Severity.WARNING
    assert "once `threefold protect` streams" in finding.text
    (finding,) = bad(replace(GOOD, standbys=()))
    assert "hang" in finding.text


AGENT = StandbyFacts("threefold_files", "streaming", "sync")
BOTH = "FIRST 2 (threefold, threefold_files)"


@pytest.mark.parametrize(
    ("names", "agents", "awaited", "expected"),
    [
        (BOTH, (AGENT,), True, ""),
        (BOTH, (AGENT, replace(AGENT, state="startup")), True, ""),
        ("ANY 1 (threefold)", (AGENT,), False, ""),
        (BOTH, (), True, "warning .*saves hang until it runs -- shell: threefold files run"),
        (BOTH, (replace(AGENT, confirms=False),), True, "warning .*until its first scan is on two stores"),
        (BOTH, (), False, r"critical .*saves hang.*'ANY 1 \(threefold\)'"),
        (BOTH, (AGENT, AGENT), True, "critical 2 standbys have the application_name threefold_files"),
        ("ANY 1 (threefold)", (AGENT,), True, "warning saves do not wait for the files of \\w+ ALTER.*FIRST 2"),
        ("ANY 1 (threefold)", (), True, "warning .*once `threefold files run` confirms, or they hang"),
        ("ANY 1 (threefold, threefold_files)", (AGENT,), True, "critical .*FIRST 2"),
    ],
)
def test_standby_names_with_a_files_agent(
    names: str, agents: tuple[StandbyFacts, ...], awaited: bool, expected: str
) -> None:
    facts, agent = (
        replace(with_settings(synchronous_standby_names=names), standbys=(DRAAS_SERVER, *agents)),
        AGENT.application_name,
    )
    findings = judge(facts, sync=True, application_name="threefold", agents=(agent,), awaited=(agent,) * awaited)
    found = [
        f"{each.severity.value} {each.text} {each.remedy}" for each in findings if each.severity is not Severity.OK
    ]
    assert len(found) == bool(expected)
    assert re.match(expected, "".join(found)), found


def test_an_agent_needs_a_wal_sender_and_a_slot_until_it_is_connected() -> None:
    full = with_settings(max_wal_senders="2", max_replication_slots="1")
    findings = judge(full, sync=True, application_name="threefold", agents=("threefold_files",))
    assert [each.subject for each in findings if each.remedy] == ["max_wal_senders", "max_replication_slots"]
    assert bad(full) == []


def test_async_durability_needs_remote_write_only() -> None:
    levels = {
        value: bad(with_settings(synchronous_commit=value), sync=False) for value in ("on", "local", "remote_apply")
    }
    assert [findings[0].severity for findings in levels.values()] == [
        Severity.WARNING,
        Severity.CRITICAL,
        Severity.CRITICAL,
    ]


@pytest.mark.parametrize(
    ("names", "required"),
    [
        ("threefold", True),
        ("ANY 1 (threefold)", True),
        ("first 1 (Threefold)", True),
        ('ANY 1 ("threefold")', True),
        ("1 (threefold)", True),
        ("ANY 2 (threefold, other)", True),
        ("2 (other, threefold)", True),
        ("", False),
        ("  ", False),
        ("*", False),
        ("ANY 1 (*)", False),
        ("threefold, other", False),
        ("ANY 1 (threefold, other)", False),
        ("FIRST 1 (threefold, other)", False),
        ("ANY 2 (threefold, *)", False),
        ("ANY 1 (threefold2)", False),
        ("ANY 1 ((threefold)", False),
    ],
)
def test_which_standby_names_require_our_acknowledgement(names: str, required: bool) -> None:
    assert our_ack_is_required(names, "threefold") is required


def test_parse_standby_names() -> None:
    assert parse_standby_names('FIRST 2 (a, "B c")') == (2, ("a", "b c"))
    assert parse_standby_names("a,b") == (1, ("a", "b"))
    assert parse_standby_names("ANY (a)") is None


def test_role_and_database_overrides_are_reported_with_their_reset() -> None:
    overrides = (
        Override(None, "batch", "synchronous_commit", "off"),
        Override("crm", None, "synchronous_commit", "remote_apply"),
        Override("crm", 'o"dd', "synchronous_commit", "local"),
        Override("crm", None, "statement_timeout", "5s"),
        Override("crm", None, "transaction_timeout", "5s"),
        Override(None, "batch", "work_mem", "1GB"),
        Override(None, "careful", "synchronous_commit", "on"),
    )
    found = {finding.subject: (finding.severity, finding.remedy) for finding in bad(replace(GOOD, overrides=overrides))}
    assert found == {
        "synchronous_commit of role batch": (Severity.WARNING, 'ALTER ROLE "batch" RESET synchronous_commit;'),
        "synchronous_commit of database crm": (Severity.CRITICAL, 'ALTER DATABASE "crm" RESET synchronous_commit;'),
        'synchronous_commit of role o"dd in database crm': (
            Severity.WARNING,
            'ALTER ROLE "o""dd" IN DATABASE "crm" RESET synchronous_commit;',
        ),
    }


@pytest.mark.parametrize(
    ("facts", "name", "level"),
    [
        (replace(GOOD, replication=False), "role", Severity.CRITICAL),
        (replace(GOOD, monitor=False), "monitoring", Severity.WARNING),
        (replace(GOOD, in_recovery=True), "primary", Severity.CRITICAL),
        (replace(GOOD, settings=SETTINGS | {"server_version_num": "140010"}), "version", Severity.CRITICAL),
        (replace(GOOD, slots=tuple("abcdefghij")), "max_replication_slots", Severity.CRITICAL),
        (replace(GOOD, standbys=(DRAAS_SERVER, DRAAS_SERVER)), "application_name", Severity.CRITICAL),
        (replace(GOOD, pending_restart=("wal_level",)), "restart", Severity.WARNING),
        (replace(GOOD, databases=(DatabaseFacts("d", unseen="no"),)), "databases", Severity.WARNING),
    ],
)
def test_other_problems_are_reported_with_a_remedy(facts: Facts, name: str, level: Severity) -> None:
    (finding,) = bad(facts)
    assert (finding.subject, finding.severity) == (name, level)
    assert finding.remedy


@pytest.mark.parametrize("ours", [(), (replace(DRAAS_SERVER, state="startup", confirms=False),)])
def test_a_starting_server_is_named_in_place_of_the_agents_scan(ours: tuple[StandbyFacts, ...]) -> None:
    facts = replace(with_settings(synchronous_standby_names=BOTH), standbys=(*ours, replace(AGENT, confirms=False)))
    findings = judge(facts, sync=True, application_name="threefold", awaited=("threefold_files",), is_starting=True)
    assert [each.cause for each in findings if each.is_fault] == [
        "the protection service is starting, and does not lead yet"
    ]


def test_an_absent_standby_of_the_user_is_named() -> None:
    facts = with_settings(synchronous_standby_names="FIRST 2 (threefold, replica)")
    assert [each.id for each in bad(facts)] == ["standby-absent/replica"]
    assert bad(replace(facts, standbys=(DRAAS_SERVER, StandbyFacts("replica", "streaming", "sync")))) == []
