"""The last words of `threefold up` for an existing database: what its stop means for the commits.

The resident process runs ``python -m MODULE DIR`` with the primary's dsn on stdin, and reads the JSON fields and the
lines. After an upgrade, that process is of the previous release.
"""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Any

from threefold.cli.shared.common import execute
from threefold.cli.shared.existing_database import after_stop
from threefold.cli.shared.output import Output
from threefold.host.postgres_setup.existing_primary import ExistingPrimary
from threefold.kernel.errors import ThreefoldError
from threefold.kernel.output.json_value import json_value
from threefold.protect.guard.guard_wiring import start_marks, stores_may_lack_commits
from threefold.settings.home import Home


def stop_report(home: Home, primary: ExistingPrimary | None, output: Output) -> tuple[dict[str, Any], list[str]]:
    """Return the JSON fields and the text. ``primary`` is None if its protection had not begun."""
    facts, lines = execute(after_stop(home, primary), output) if primary else ({}, [])
    assurance = "" if stores_may_lack_commits(home.settings) else "; no confirmed save is lost"
    return {"stopped": True, **facts}, [f"Threefold is stopped{assurance}.", *lines]


if __name__ == "__main__":
    try:
        stopped = Home.at(Path(sys.argv[1]))
        start_marks(stopped.settings).forget_failure()  # as foreground.py does
        report = stop_report(stopped, ExistingPrimary(sys.stdin.read()), Output())
        json.dump(json_value(report), sys.stdout)
    except ThreefoldError as error:
        Output().error(error)
    except KeyboardInterrupt:
        pass  # the resident process has received it too
