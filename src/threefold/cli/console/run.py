"""`threefold console`: serves the console, or prints its links.

A console that runs under systemd or `threefold up` frees its memory while it is not used. The process becomes the
program of asleep.py, and at the next connection the console again. It keeps its id, its port and its lock. So its
supervisor sees no change, and a browser only waits for the start.
"""

from __future__ import annotations

import json
import os
import socket
import sys
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path
from typing import Final

from threefold.cli.console.options import ConsoleOptions
from threefold.cli.shared.common import ask_passphrase, execute
from threefold.cli.shared.find_settings import all_systems
from threefold.features.console import access_links
from threefold.features.console.access_links import ConsoleRole, Links
from threefold.features.console.console_state import RunningConsole
from threefold.features.console.jobs.launcher import Jobs
from threefold.features.console.shown_systems import Systems
from threefold.host.systemd.notify import notify_ready
from threefold.host.systemd.notify_socket import NotifySocket
from threefold.kernel.clock import SystemClock
from threefold.kernel.crypto.wrapped_keys import Opener, Passphrase
from threefold.kernel.disk.file_lock import is_locked
from threefold.kernel.errors import BadInput
from threefold.kernel.installation import systems_folder
from threefold.kernel.machine.open_files import raise_open_file_limit
from threefold.kernel.network.loopback import is_loopback
from threefold.kernel.process.child_process import python_command
from threefold.kernel.process.process_image import become, let_loop_act, stop_signals_held
from threefold.settings import master_keys
from threefold.settings.console_folder import console_folder_of
from threefold.settings.sections.host import load_host_console
from threefold.settings.sections.web_sections import ConsoleSection
from threefold.settings.web_listener import certificate_of, listener_of
from threefold.ui.web import web_server

UNVISITED_S: Final = 5.0  # after a start without a request
IDLE_S: Final = 120.0  # after the last request
_POLL_S: Final = 1.0
_ASLEEP: Final = "THREEFOLD_CONSOLE_ASLEEP"  # __main__.py reads it
_KEPT: Final = "THREEFOLD_CONSOLE_KEPT"


@dataclass(frozen=True, slots=True)
class KeptConsole:
    """What a console keeps while it sleeps. With this it wakes also if the settings have become invalid.

    ``listener`` and ``lock`` are descriptors, and ``system`` is None for all systems. After an upgrade, a newer release
    reads these fields.
    """

    listener: int
    lock: int
    folder: str
    system: str | None
    public_url: str | None
    certificate: list[str]  # with its key, or empty


def woken_console() -> KeptConsole | None:
    """Return what this process has kept if it has slept, or None at its first start."""
    if not (text := os.environ.pop(_KEPT, "")):
        return None
    kept = KeptConsole(**json.loads(text))
    for descriptor in (kept.listener, kept.lock):
        os.set_inheritable(descriptor, False)
    return kept


async def sleep_when_idle(console: RunningConsole, kept: KeptConsole, supervisor: NotifySocket) -> None:
    """Become the sleeping program when the console has no visitor and no work. Returns if that cannot start."""
    command = python_command("threefold", *sys.argv[1:], flags=["-P"])
    variables = {**supervisor.variables, _ASLEEP: str(kept.listener), _KEPT: json.dumps(asdict(kept))}
    with suppress(OSError):
        while True:
            await until_idle(console)
            requests = console.traffic.total_requests
            with stop_signals_held():
                await let_loop_act(console.clock.sleep)
                if requests == console.traffic.total_requests and not console.is_in_use():
                    os.dup2(sys.stderr.fileno(), 2)  # in log mode, descriptor 2 is a pipe to a thread of this program
                    become(command, variables, (kept.listener, kept.lock))


async def until_idle(console: RunningConsole) -> None:
    """Wait until the last request is long ago, and the console's work has ended."""
    clock = console.clock
    requests = 0
    idle_at = clock.monotonic() + UNVISITED_S
    while clock.monotonic() < idle_at or console.is_in_use():
        await clock.sleep(_POLL_S)
        if requests != console.traffic.total_requests:
            requests = console.traffic.total_requests
            idle_at = clock.monotonic() + IDLE_S


@dataclass(frozen=True, slots=True)
class _Setup:
    section: ConsoleSection
    settings_folder: Path
    folder: Path
    system: str | None  # None: all systems


def console(given: ConsoleOptions) -> None:
    if kept := woken_console():
        execute(_serve_again(given, kept), given.output, logs=True, ready=False)
        return
    setup = _setup(given)
    access_links.create_folder(setup.folder)
    if given.link or given.replace_link:
        _print_links(given, setup)
    else:
        execute(_serve(given, setup), given.output, logs=True, ready=False)


def _setup(given: ConsoleOptions) -> _Setup:
    if given.all_systems:
        all_systems()
        section, home = load_host_console(), systems_folder().absolute()
        return _Setup(section, home, console_folder_of(section, home, None), None)
    settings = given.settings
    folder = console_folder_of(settings.console, settings.folder, given.config)
    return _Setup(settings.console, settings.folder, folder, settings.system.name)


def _print_links(given: ConsoleOptions, setup: _Setup) -> None:
    if given.replace_link:
        Links(setup.folder).replace(ConsoleRole(given.replace_link))
    runs = is_locked(setup.folder / access_links.LOCK)
    url = (runs and access_links.last_url(setup.folder)) or setup.section.url(given.listen)
    links = _links(setup.folder, url)
    stopped = [] if runs else ["The console is not running. To start it, repeat the command without this option."]
    given.output.result({**links, "running": runs}, *_link_lines(links), *stopped)


async def _serve(given: ConsoleOptions, setup: _Setup) -> None:
    from threefold.features.console.console_app import serve  # noqa: PLC0415 - the links need no pages

    section = setup.section
    address, certificate = given.listen or section.listen, certificate_of(section, setup.settings_folder)
    any_port = given.listen is None and "listen" not in section.model_fields_set and section.public_url is None
    raise_open_file_limit()
    with access_links.locked(setup.folder) as lock, listener_of(section, address, or_free_port=any_port) as listener:
        if not is_loopback(address) and section.public_url is None:
            hint = "set [console] public_url, such as https://dr.example.com:8085"
            raise BadInput(f"cannot listen on {address} without the console's host name", hint=hint)
        tls_files = [str(each) for each in certificate or ()]
        kept = KeptConsole(listener.fileno(), lock, str(setup.folder), setup.system, section.public_url, tls_files)
        running = _console(given, kept, _opener(given))
        if given.with_records_api is not None:
            from threefold.features.console.records_site import add_api  # noqa: PLC0415 - a slow import

            add_api(running, given.with_records_api)
        if given.with_plan:
            from threefold.cli.console.with_plan import add_plan  # noqa: PLC0415 - a slow import

            add_plan(running, given)
        address = web_server.url_of(listener).removeprefix("http://")
        access_links.note_url(setup.folder, section.url(address))
        announce = partial(_announce, given, address, _links(setup.folder, section.url(address)))
        await serve(running, listener, section.public_url, certificate, announce)


async def _serve_again(given: ConsoleOptions, kept: KeptConsole) -> None:
    """Serve after a sleep, with the port and the lock that the process has kept."""
    from threefold.features.console.console_app import serve  # noqa: PLC0415 - the links need no pages

    certificate = (Path(kept.certificate[0]), Path(kept.certificate[1])) if kept.certificate else None
    with socket.socket(fileno=kept.listener) as listener:
        await serve(_console(given, kept, None), listener, kept.public_url, certificate, notify_ready)


def _console(given: ConsoleOptions, kept: KeptConsole, opener: Opener | None) -> RunningConsole:
    """Assemble the console. Under a supervisor it may sleep, unless it has a passphrase to keep or further work."""
    folder = Path(kept.folder)
    clock = SystemClock()
    files = all_systems if kept.system is None else {kept.system: given.config.absolute()}.copy
    jobs = Jobs(folder, _environment(given, opener))
    running = RunningConsole(folder, Systems(files, opener, clock), given.all_systems, jobs, Links(folder), clock)
    supervisor = NotifySocket()
    has_further_work = given.with_plan or given.with_records_api is not None
    if supervisor.address and opener is None and not has_further_work:
        running.also["the release of unused memory"] = partial(sleep_when_idle, running, kept, supervisor)
    return running


def _opener(given: ConsoleOptions) -> Opener | None:
    """Return the passphrase or shares with which the console opens the keys, or None if it needs none now.

    Without the key file, this asks for the passphrase now, because a page cannot. Raises BadInput.
    """
    if given.opener is not None or given.all_systems:
        return given.opener
    try:
        master_keys.keyring_from(given.settings)
    except BadInput as error:
        if opener := master_keys.opener_of_environment() or ask_passphrase("Recovery passphrase: "):
            return opener
        raise BadInput(error.message, hint=master_keys.OPENER_HINT) from None
    return None


def _environment(given: ConsoleOptions, opener: Opener | None) -> dict[str, str]:
    """Return the environment variables with which the commands of the console's jobs open the keys."""
    if given.share_file:
        return {master_keys.SHARE_FILES: os.pathsep.join(str(each.absolute()) for each in given.share_file)}
    return {master_keys.PASSPHRASE: opener.page or opener.text} if isinstance(opener, Passphrase) else {}


def _links(folder: Path, url: str) -> dict[str, str]:
    links = Links(folder)
    return {"url": url} | {f"{role}_link": f"{url}/{links.secret(role)}" for role in ConsoleRole}


def _link_lines(links: Mapping[str, str]) -> list[str]:
    return [
        "The operator's link can start every action. Keep it secret:",
        f"  {links['operator_link']}",
        "The viewer's link changes nothing:",
        f"  {links['viewer_link']}",
    ]


def _announce(given: ConsoleOptions, address: str, links: Mapping[str, str]) -> None:
    """A log gets no secret."""
    notify_ready()
    if not given.output.may_show_secrets:
        text = f"the console is served at {links['url']}; `threefold console --link` prints its links"
        given.output.result({"listening": address, "url": links["url"]}, text)
    else:
        given.output.result({"listening": address, **links}, *_link_lines(links), "Ctrl-C stops the console.")
