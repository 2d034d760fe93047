"""Checks that Threefold starts its Python code only through child_process.py, where the tests fork it."""

import re

from tests.support import ROOT

# These files start other programs, which cannot be forked.
OTHER_PROGRAMS = {
    "threefold/cli/alerts/change.py",
    "threefold/cli/service/package.py",
    "threefold/recover/machine/clusters.py",
    "threefold/recover/machine/offer.py",
    "threefold/recover/replay/selected_databases.py",
    "threefold/recover/server_settings/server_files.py",
    "threefold/features/drill/copy_integrity.py",
    "threefold/features/managed_database/schema/dump.py",
    "threefold/kernel/version.py",
    "threefold/features/drill/commands.py",
    "threefold/features/drill/application.py",
    "threefold/features/drill/sandbox.py",
    "threefold/postgres/binaries.py",
    "threefold/postgres/build.py",
    "threefold/postgres/server/accepted_settings.py",
    "threefold/postgres/server/control.py",
    "threefold/postgres/server/process.py",
    "threefold/postgres/server/single_user.py",
    "threefold/host/recovering/packages.py",
    "threefold/host/systemd/account.py",
    "threefold/host/systemd/database_cluster.py",
    "threefold/host/systemd/sudo.py",
    "threefold/host/systemd/systemctl.py",
    "threefold/host/up/leaving.py",
    "threefold_crm/demo/telephone.py",
}


def other_files_with(pattern: str) -> set[str]:
    source = ROOT / "src"
    found = {str(file.relative_to(source)) for file in source.rglob("*.py") if re.search(pattern, file.read_text())}
    # sftp_program.py stands alone, and runs on another machine.
    return found - {"threefold/kernel/process/child_process.py", "threefold/storage/stores/sftp/sftp_program.py"}


def test_only_python_command_and_the_systemd_units_name_the_interpreter() -> None:
    assert other_files_with(r"sys\.executable|from sys import") == {"threefold/kernel/installation.py"}


def test_only_other_programs_start_without_start_child() -> None:
    calls = r"Popen\(|subprocess\.(run|call|check_\w+)\(|subprocess_(exec|shell)|os\.(fork|system|popen|\w*spawn)"
    assert other_files_with(f"{calls}|from subprocess import|multiprocessing|ProcessPool") == OTHER_PROGRAMS
