"""The rules by which a machine is compared with the old server: what it lacks, and which collations have changed."""

from __future__ import annotations

import hashlib
from dataclasses import replace

import pytest

from threefold.postgres.collations import digests_query
from threefold.recover.machine import needs
from threefold.recover.machine.lacks import LackEffect, Offer, lacks, other_processor
from threefold.recover.machine.needs import MachineNeed, PackageManager, machine_needs, with_databases
from threefold.recover.machine.sort_changes import CollationChange, change_of, only_version_differs
from threefold.storage.vault.server_record import Collation, DatabaseNeeds, ServerInstallation, ServerRecord, Setting

ENGLISH = Collation("c", "en_US.utf8", "2.31", "en_US.utf8", "UTF8", actual="2.31", sorting="s", casing="c")
CRM = DatabaseNeeds(
    "crm",
    (ENGLISH, Collation("i", "de", "153.120")),
    ("plpgsql", "postgis", "hstore"),
    lz4=True,
    libraries=("$libdir/postgis-3",),
    char_indexes=("public.by_name",),
)
RECORD = ServerRecord(
    settings=(Setting("shared_preload_libraries", "pg_cron,auto_explain"),),
    databases=(CRM, DatabaseNeeds("own", extensions=(), libraries=("/opt/own.so",))),
    installation=ServerInstallation("17.10", extensions=("postgis",)),
    processor="aarch64",
)
ENGLISH_COMMAND = "apt-get install -y locales && echo 'en_US.UTF-8 UTF-8' >> /etc/locale.gen && locale-gen"


@pytest.mark.parametrize(
    ("here", "recorded", "expected"),
    [
        ({"actual": "2.36"}, [{}], CollationChange.NONE),
        ({"sorting": "other"}, [{}], CollationChange.SORTING),
        ({"casing": "other"}, [{}], CollationChange.CASING),
        ({}, [{}, {"sorting": "of the machine after a fail-over"}], CollationChange.SORTING),
        ({"version": "2.41"}, [{}], CollationChange.SORTING),  # rebuilt elsewhere since the record
        ({"sorting": ""}, [{}], CollationChange.SORTING),  # it cannot be measured here
        ({"actual": "2.36", "encoding": "EUC_JP"}, [{"encoding": "EUC_JP"}], CollationChange.SORTING),
        ({}, [], CollationChange.NONE),
        ({"actual": "2.36"}, [{"sorting": ""}], CollationChange.SORTING),
        ({"version": "", "actual": "2.36"}, [], CollationChange.SORTING),  # Alpine, in a snapshot of an earlier release
    ],
)
def test_the_digests_decide_and_versions_only_replace_missing_ones(here, recorded, expected):
    assert change_of(replace(ENGLISH, **here), [replace(ENGLISH, **each) for each in recorded]) is expected


def test_a_collation_without_a_record_has_changed_if_another_of_its_library_has():
    assert change_of(ENGLISH, [], library_differs=True) is CollationChange.SORTING


def test_a_warning_that_the_old_server_had_is_kept():
    here = replace(ENGLISH, actual="2.36")
    assert only_version_differs(here, [ENGLISH])
    assert not only_version_differs(here, [replace(ENGLISH, actual="2.36")])


def test_the_list_of_words_is_part_of_the_stored_format():
    """With another query, every recovery from an existing snapshot could rebuild its indexes."""
    assert hashlib.sha256(digests_query("x", deterministic=True).encode()).hexdigest()[:16] == "216cba31deef73e6"


def test_each_lack_has_its_command_and_its_effect():
    assert lacks(RECORD, Offer("17.10", 17, frozenset(CRM.extensions))) == []
    poor = Offer(
        "17.9",
        17,
        frozenset({"plpgsql", "hstore"}),
        missing_options=frozenset({"ICU", "lz4"}),
        missing_locales=frozenset({"en_US.utf8"}),
        missing_libraries=frozenset({"$libdir/postgis-3", "/opt/own.so", "pg_cron"}),
    )
    programs = "apt-get install -y postgresql-17"
    assert [(each.what.split(" (")[0].split(",")[0], each.command, each.effect) for each in lacks(RECORD, poor)] == [
        ("the locale en_US.utf8", ENGLISH_COMMAND, LackEffect.UNUSABLE),
        ("a PostgreSQL with ICU", programs, LackEffect.UNUSABLE),
        ("a PostgreSQL with lz4", programs, LackEffect.PARTLY_WORKS),
        ("the extension postgis", f"{programs}-postgis-3", LackEffect.PARTLY_WORKS),
        ("the library /opt/own.so", "copy /opt/own.so to this machine", LackEffect.WORKS),
        ("the library pg_cron", f"{programs}-cron", LackEffect.WORKS),
        ("the corrections of the old server's PostgreSQL 17.10", programs, LackEffect.WORKS),
    ]


@pytest.mark.parametrize(
    ("old", "effects"),
    [
        (ServerInstallation(build=("ICU", "lz4")), [LackEffect.MAY_FAIL]),
        (ServerInstallation(build=("TLS",)), [LackEffect.MAY_FAIL]),
        (ServerInstallation(icu="153.120", build=("ICU", "of a later release")), []),
        (ServerInstallation(build=()), []),
        (ServerInstallation(icu="153.120"), [LackEffect.WORKS]),
        (ServerInstallation(), []),
        (None, []),
    ],
)
def test_only_a_recorded_build_that_had_more_keeps_production_closed(old, effects):
    offer = Offer("18.6", 18, missing_options=frozenset({"lz4", "TLS"}))
    assert [each.effect for each in lacks(ServerRecord(installation=old), offer)] == effects


def test_an_extension_that_the_old_server_lacked_too_is_only_named():
    (lack,) = lacks(replace(RECORD, installation=ServerInstallation()), Offer("17.10", 17, frozenset({"hstore"})))
    assert lack.effect is LackEffect.WORKS


def test_the_needs_of_a_machine_leave_out_what_comes_with_postgresql():
    assert machine_needs(RECORD, 17) == [
        MachineNeed("PostgreSQL 17.10 or a later 17.x, with ICU and lz4", "apt-get install -y postgresql-17"),
        MachineNeed("the locale en_US.utf8", ENGLISH_COMMAND),
        MachineNeed("the extension postgis", "apt-get install -y postgresql-17-postgis-3"),
        MachineNeed("the library pg_cron", "apt-get install -y postgresql-17-cron"),
        MachineNeed("the library /opt/own.so, which no store has"),
    ]


@pytest.mark.parametrize(
    ("locale", "encoding", "installer", "expected"),
    [
        ("de_DE", "LATIN1", PackageManager.APT, "echo 'de_DE ISO-8859-1' >>"),
        ("de_DE.iso885915@euro", "LATIN9", PackageManager.APT, "echo 'de_DE.ISO-8859-15@euro ISO-8859-15' >>"),
        ("x'; reboot #.utf8", "UTF8", PackageManager.APT, """echo 'x'"'"'; reboot #.UTF-8 UTF-8' >>"""),
        ("de_DE.utf8", "UTF8", PackageManager.DNF, "dnf install -y glibc-langpack-de"),
        ("de_DE.utf8", "UTF8", PackageManager.IMAGE, "--build-arg LOCALES=de_DE.UTF-8"),
    ],
)
def test_the_command_for_a_locale(locale, encoding, installer, expected):
    assert expected in needs.for_locale(locale, encoding, installer)


def test_another_processor_is_named_with_the_indexes_to_rebuild():
    assert list(other_processor(RECORD, "arm64", rebuilds=False)) == []
    warning, statement = other_processor(RECORD, "x86_64", rebuilds=False)
    assert "the old server had the processor aarch64" in warning
    assert statement.endswith("in database crm: REINDEX INDEX public.by_name;")
    assert len(list(other_processor(RECORD, "x86_64", rebuilds=True))) == 1


def test_an_extension_that_is_newer_than_the_record_worked_on_the_old_server():
    record = ServerRecord(
        databases=(DatabaseNeeds("desk", extensions=("dangling",)),), installation=ServerInstallation()
    )
    now = with_databases(record, [DatabaseNeeds("desk", extensions=("dangling", "vector"))])
    effects = [each.effect for each in lacks(now, Offer("17.10", 17, frozenset()))]
    assert effects == [LackEffect.WORKS, LackEffect.PARTLY_WORKS]
