"""Runs the ``threefold`` command for ``python -m threefold``, or the small process that `threefold guard` becomes."""

import os
import sys

if flags := os.environ.pop("THREEFOLD_GUARD_RESIDENT", ""):
    # asyncio and shutil work without these modules, which take 5 MB. PostgreSQL's driver has its own TLS.
    sys.modules.update(dict.fromkeys(("ssl", "bz2", "lzma")))  # type: ignore[arg-type]
    from threefold.cli.guard.resident import stay

    stay(*map(int, flags.split()))
else:
    if "THREEFOLD_VARIABLES_FILE" in os.environ:
        from threefold.service.system_settings import load_variables

        load_variables()
    from threefold.cli.main import run

    run()
