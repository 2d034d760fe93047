"""Runs the ``threefold`` command for ``python -m threefold``, or the small program that a server becomes."""

import os
import sys


def _do_without_tls() -> None:
    """Save 5 MB: asyncio and shutil work without these modules. PostgreSQL's driver has its own TLS."""
    sys.modules.update(dict.fromkeys(("ssl", "bz2", "lzma")))  # type: ignore[arg-type]


if flags := os.environ.pop("THREEFOLD_GUARD_RESIDENT", ""):
    _do_without_tls()
    from threefold.cli.guard.resident import stay

    stay(*map(int, flags.split()))
elif source := os.environ.pop("THREEFOLD_UP_RESIDENT", ""):
    _do_without_tls()
    from threefold.cli.up.resident_up import main

    main(source)
elif listener := os.environ.pop("THREEFOLD_CONSOLE_ASLEEP", ""):
    from threefold.cli.console.asleep import sleep_until_connection

    sleep_until_connection(int(listener))
else:
    if "THREEFOLD_VARIABLES_FILE" in os.environ:
        from threefold.host.systemd.system_settings import load_variables

        load_variables()
    from threefold.cli.main import run

    run()
