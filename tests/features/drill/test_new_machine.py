"""What a drill says about a new machine, and about the checks that it has not made."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from threefold.features.drill.application import ApplicationCheck, without_credentials
from threefold.features.drill.drill_result import DrillCheck
from threefold.features.drill.drill_steps import general_limits
from threefold.features.drill.new_machine import AccessRules, Needs, new_machine_checks
from threefold.features.drill.step_log import StepLog
from threefold.kernel.clock import SystemClock
from threefold.kernel.output.progress import NoProgress
from threefold.recover.server_settings.access_files import write_access_rules

ONLY_TLS = AccessRules(need_tls=True)
OWN_KEY = {"ssl_key_file": "/etc/shop/server.key"}


@pytest.mark.parametrize(
    ("text", "rules"),
    [
        ("local all all peer\nhostssl all all \\\n all md5 # host\nhostnossl all all all reject", ONLY_TLS),
        ("host all all ::1/128 md5\nhost replication r 10.0.0.1/32 md5\nhostssl all all 0.0.0.0/0 md5", ONLY_TLS),
        ("hostssl all all all md5\nhost shop shop 10.0.0.0/8 md5", AccessRules()),
        ("hostssl all all all md5\ninclude pg_ident.conf", AccessRules()),
        ("hostssl all @/etc/hostname all md5", AccessRules(known=False)),
    ],
)
def test_the_recovered_access_rules_are_judged(tmp_path: Path, text: str, rules: AccessRules) -> None:
    (tmp_path / "pg_hba.conf").write_text(text)
    (tmp_path / "pg_ident.conf").touch()
    write_access_rules(tmp_path, NoProgress(), None, tmp_path)
    assert AccessRules.of(tmp_path) == rules


@pytest.mark.parametrize(
    ("facts", "results"),
    [
        ({}, [True, True]),
        ({"configuration_outside": ["/srv/wal"]}, [False, True]),
        ({"configuration_outside": ["/srv/wal"], "elsewhere": True}, [None, True]),
        ({"rules": AccessRules(known=False)}, [None, True]),
        ({"tls_outside": {}, "rules": ONLY_TLS}, [True, True, True]),
        ({"tls_outside": OWN_KEY}, [True, None, True]),
        ({"tls_outside": OWN_KEY, "rules": ONLY_TLS}, [True, None, True]),
        ({"tls_outside": {"ssl_key_file": "/etc/ssl/private/ssl-cert-snakeoil.key"}, "rules": ONLY_TLS}, [True, True]),
        ({"had_tls": True}, [True, None, True]),
        ({"had_tls": True, "rules": ONLY_TLS}, [True, False, True]),
        ({"had_tls": True, "rules": ONLY_TLS, "key_has_passphrase": True}, [True, None, True]),
        ({"libraries_outside": ["/opt/shop/prices.so"]}, [True, None]),
        ({"libraries_not_loaded": ["pgaudit"]}, [True, None]),
        ({"extensions_missing": ["postgis"]}, [True, False]),
    ],
)
def test_the_drill_fails_where_a_new_machine_would(facts: dict, results: list[bool | None]) -> None:
    assert [each.passed for each in new_machine_checks(replace(Needs(AccessRules()), **facts))] == results


@pytest.mark.parametrize(
    ("results", "verdict"),
    [((), "passed"), ((True, None), "passed in part"), ((True, False), "passed in part"), ((None,), "not checked")],
)
def test_a_step_passes_only_as_far_as_its_checks(results: tuple[bool | None, ...], verdict: str) -> None:
    log = StepLog(NoProgress(), SystemClock(), lambda: None)
    log.begin("isolation")
    log.checked(*(DrillCheck("A check", each) for each in results))
    log.end("passed")
    assert log.steps[0].verdict == verdict


def test_the_report_says_that_a_command_may_have_read_productions_files() -> None:
    plain, with_command = (
        next(general_limits(ApplicationCheck("shop", command=command), (), has_crm=False)) for command in (None, "true")
    )
    assert "Files outside the database" in plain
    assert with_command == f"{plain} The command may have read production's files."


def test_the_report_names_a_command_without_its_credentials() -> None:
    command = "API_KEY='a b' ./check --password c --url https://u:d@shop/test?token=e&page=1 -H 'Bearer f'"
    assert without_credentials(command) == (
        "API_KEY=[hidden] ./check --password [hidden] --url https://[hidden]@shop/test?token=[hidden]&page=1 "
        "-H 'Bearer [hidden]'"
    )


@pytest.mark.parametrize(
    "part",
    [
        "-u admin:S3CRET",
        "-H 'X-Api-Key: S3CRET'",
        '-H "Authorization: Basic S3CRET"',
        "--api-key S3CRET",
        "SECRET_KEY_BASE=S3CRET",
        "postgres://u:a/S3CRET@h/db",
    ],
)
def test_other_ways_to_pass_a_secret_are_hidden(part: str) -> None:
    shown = without_credentials(f"check {part} --page 1")
    assert "S3CRET" not in shown
    assert shown.startswith("check ")
    assert shown.endswith(" --page 1")
