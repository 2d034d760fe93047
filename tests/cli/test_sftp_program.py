"""`threefold storage sftp-program` prints a file that runs without Threefold."""

import subprocess
import sys
from pathlib import Path


def test_the_printed_file_runs_with_the_standard_library_alone(tmp_path: Path) -> None:
    program = tmp_path / "threefold-sftp"
    program.write_bytes(subprocess.check_output([sys.executable, "-m", "threefold", "storage", "sftp-program"]))
    assert subprocess.check_output([sys.executable, "-IS", program, "--version"]) == b"threefold-sftp 2\n"
