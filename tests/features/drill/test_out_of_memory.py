"""A drill gives way if memory runs out, also for a user who may not change that after the keys were opened."""

import subprocess
import sys

_DRILL = """
import atexit
from pathlib import Path
from threefold.cli.main import run
atexit.register(lambda: print(Path("/proc/self/oom_score_adj").read_text()))
run()
"""


def test_a_drill_gives_way_before_it_opens_settings_or_keys(tmp_path) -> None:
    command = [sys.executable, "-c", _DRILL, "drill", "run", "--trust-settings"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert "need --from-stores" in done.stderr
    assert done.stdout.split() == ["1000"]
