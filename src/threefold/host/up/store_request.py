"""Lets `threefold store replace` start or stop a storage server of a running `threefold up`, which reads no settings.

The command writes the store's name into a file, with its address if it is to start. `up` deletes the file when it has
done that.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final

from threefold.host.up.restarts import RestartCallbacks, report, with_hint
from threefold.host.up.servers import LocalStore, Servers
from threefold.kernel import local_files
from threefold.kernel.clock import Clock
from threefold.kernel.disk.atomic_file import READABLE, replace_file
from threefold.kernel.errors import ThreefoldError
from threefold.settings.home_folder import HomeFolder

_POLL_S: Final = 0.5
_TIMEOUT_S: Final = 60.0
_KEY_FILES: Final = {
    "THREEFOLD_STORAGE_ACCESS_KEY_ID_FILE": "key",
    "THREEFOLD_STORAGE_SECRET_ACCESS_KEY_FILE": "secret",
}


async def request_store(home: HomeFolder, name: str, address: str, clock: Clock) -> bool:
    """Ask `up` to serve a store at ``address``, or without one to stop. Returns whether it has taken the request."""
    file = home.folder / local_files.STORE_REQUEST
    replace_file(file, f"{name} {address}", mode=READABLE, durable=False)
    deadline = clock.monotonic() + _TIMEOUT_S
    while file.exists():
        if clock.monotonic() > deadline:
            file.unlink(missing_ok=True)
            return False
        await clock.sleep(_POLL_S)
    return True


async def follow_store_requests(servers: Servers, reports: RestartCallbacks, clock: Clock) -> None:
    """Carry out each request, until cancelled."""
    file = servers.home.folder / local_files.STORE_REQUEST
    while True:
        await clock.sleep(_POLL_S)
        with suppress(OSError, UnicodeError):
            if servers.has_started_stores:
                name, _, address = file.read_text().partition(" ")
                await _carry_out(servers, name, address, reports)
                file.unlink()


async def _carry_out(servers: Servers, name: str, address: str, reports: RestartCallbacks) -> None:
    secrets = servers.home.folder / local_files.SECRETS
    keys = {variable: str(secrets / f"{name}.{ending}") for variable, ending in _KEY_FILES.items()}
    try:
        await servers.remove_store(name)
        if address:
            await servers.add_store(LocalStore(name, address, keys), reports)
    except ThreefoldError as error:
        report(reports.warn, f"{name} did not start: {with_hint(error)}")
