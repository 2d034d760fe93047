"""Checks that no module guesses how a system is run. settings/deployment.py and kernel/installation.py answer that."""

import re

import pytest

from tests.support import ROOT

INSTALLATION = "kernel/installation.py"
READER = "settings/deployment_reader.py"
# Each sign of how a system is run, and the modules that may use it. All but the owner say why.
USERS = {
    r"THREEFOLD_IMAGE": {INSTALLATION},
    r"get\(.THREEFOLD_SYSTEMS_DIR|environ\[.THREEFOLD_SYSTEMS_DIR": {INSTALLATION},
    r"/run/systemd/system\b": {
        INSTALLATION,
        "host/systemd/database_service.py",  # looks for units there
    },
    r"\bAS_SERVICE\b": {
        "host/up/up_lock.py",
        "host/systemd/system_services.py",  # sets the variable
    },
    r"local_files\.UP_LOCK": {
        READER,
        "host/up/up_lock.py",  # holds the lock
        "host/systemd/folder_services.py",  # reads its owner
        "host/systemd/shell_variables.py",  # finds the process that holds it
        "host/systemd/system_services.py",  # lets a unit write it
    },
    r"local_files\.SCHEDULE": {
        READER,
        "settings/home_folder.py",  # gives `up` the path
        "host/systemd/folder_services.py",  # reads its owner
    },
    r"schedule_file\b.*exists|exists\(.*schedule_file": set(),
    r"[=!]= .*local_files\.MASTER_KEY|master [=!]= ": {
        READER,
        "protect/files/wiring/files_secrets.py",  # keeps the whole folder of `init` out of every set of files
    },
    r"data_dir\S* [=!]= .*(local_files\.PRIMARY|\"primary\")": {
        READER,
        "host/init/from_stores/rebuilt_folder.py",  # edits stored settings before a folder exists
    },
    r"exists\(.*POSTGRES_PASSWORD|POSTGRES_PASSWORD\)\.(exists|is_file)": {
        READER,
        "host/up/shutdown.py",  # stops the servers also if the settings are lost
    },
    r"\"ExecStart=?\"": {
        READER,
        "host/systemd/unit_folder.py",  # manages Threefold's units, also those that are not enabled
        "host/systemd/database_starters.py",  # reads the units of PostgreSQL
        "cli/service/package_removal.py",  # finds the systems that the package has run
    },
}


@pytest.mark.parametrize("sign", USERS)
def test_only_its_owner_reads_a_sign_of_how_a_system_is_run(sign: str) -> None:
    files = (file for file in (ROOT / "src").rglob("*.py") if re.search(sign, file.read_text()))
    assert {str(file.relative_to(ROOT / "src")).removeprefix("threefold/") for file in files} == USERS[sign]
