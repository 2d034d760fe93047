"""Functions that the verbs share: reading settings, prompting for keys, running a coroutine, signals."""

from __future__ import annotations

import asyncio
import os
import shlex
import signal
import socket
import sys
from collections.abc import Coroutine, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from getpass import getpass, getuser
from pathlib import Path
from typing import Any, TypeVar
from urllib.parse import urlsplit

from threefold.cli.shared.find_settings import refuse_if_system_not_named
from threefold.cli.shared.output import STARTER, Output
from threefold.host.systemd.notify import notify_ready
from threefold.kernel.crypto import shares
from threefold.kernel.crypto.shares import RestoredSecret
from threefold.kernel.crypto.wrapped_keys import Opener, Passphrase
from threefold.kernel.errors import BadInput, Unavailable
from threefold.kernel.network.event_loop import EventLoop
from threefold.kernel.output.finding import Origin
from threefold.kernel.process import log_format
from threefold.settings.no_credentials import credential_warnings
from threefold.settings.sections.sections import Settings, load_without_invalid
from threefold.settings.sections.values import duration
from threefold.storage.stores.connecting.caller import connecting_as
from threefold.storage.stores.connecting.connection_policy import CallerRole

T = TypeVar("T")
_STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT)


def settings(config: Path, output: Output, unused: tuple[str, ...] = (), *, advises: bool = True) -> Settings:
    """Read the settings, and warn of errors in ``unused`` sections. With ``advises``, also warn of risky settings."""
    refuse_if_system_not_named(config)
    try:
        found, errors = load_without_invalid(config, unused)
    except BadInput as error:
        from threefold.cli.shared.lost_settings import with_stored_systems  # noqa: PLC0415 - a slow import

        raise with_stored_systems(config, error) from None
    for each in errors:
        output.warn(f"{each.message}; this command works without that section")
    if advises or output.shows_details:
        for warning in [*found.warnings(), *credential_warnings(found)]:
            output.warn(warning)
    STARTER.set(partial(_starter, found))
    return found


def _starter(found: Settings) -> str:
    from threefold.health.rules.health_settings import setup_of  # noqa: PLC0415 - a slow import, which few messages need

    command = setup_of(found).protect
    return command and (
        "`threefold up`" if command.startswith("threefold up") else f"the service {command.split()[-1]}"
    )


def settings_for_disaster(config: Path, output: Output, *unused: str) -> Settings:
    """Read the settings for the plan or the calls. An error in a section that they do not use is only a warning."""
    return settings(config, output, ("alerts", "cost", "drill", "records", "retention", *unused))


@contextmanager
def naming_stopped_stores(found: Settings) -> Iterator[None]:
    """Add the command that starts the local stores to the hint, if one is unreachable and `up` does not run."""
    try:
        yield
    except Unavailable as error:
        from threefold.host.up.supervised_child import accepts_connections  # noqa: PLC0415
        from threefold.host.up.up_lock import is_free  # noqa: PLC0415
        from threefold.settings.deployment_reader import deployment_of  # noqa: PLC0415
        from threefold.settings.home import Home  # noqa: PLC0415 - a slow import

        home = Home(found.folder, found)
        if error.origin is Origin.DATABASE or not home.local_stores or home.owns_primary:
            raise
        addresses = [urlsplit(store.endpoint or "").netloc for store in home.local_stores]
        if not all(accepts_connections(each)() for each in addresses) and is_free(home.folder):
            folder = shlex.quote(str(home.folder))
            if deployment_of(found).services_replace_up:
                start = f"start their services: threefold service install {folder}"
            else:
                start = f"run in another terminal: threefold up {folder} --stores-only"
            otherwise = f"; otherwise {error.hint}" if error.hint else ""
            error.hint = f"if the local stores are stopped, {start}{otherwise}"
        raise


def seconds_of(option: str, text: str) -> float:
    """The duration that an option gives. Raises BadInput."""
    try:
        return duration(text).total_seconds()
    except ValueError as error:
        raise BadInput(f"{option}: {error}") from None


def user_at_host() -> str:
    """The person who runs the command, for a record of what was done."""
    try:
        name = os.environ.get("SUDO_USER") or getuser()
    except (KeyError, OSError):  # a container's user may have no name
        name = str(os.getuid())
    return f"{name}@{socket.gethostname()}"


def opener_from(passphrase_file: Path | None, share_files: list[Path] | None) -> Opener | None:
    """The passphrase or shares that the options name, to open the wrapped key in the stores. Raises BadInput."""
    from threefold.settings import master_keys  # noqa: PLC0415 - not every verb opens the stores

    if passphrase_file is not None and share_files:
        raise BadInput("both a passphrase and shares were given", hint="give only one of the two")
    if share_files:
        return master_keys.shares_from(share_files)
    return master_keys.passphrase_from(passphrase_file) if passphrase_file is not None else None


def ask_opener() -> Opener | None:
    """Prompt for the passphrase or two shares, without echo. None if the process has no terminal."""
    return ask_passphrase("Recovery passphrase (leave it empty to enter two shares): ") or ask_shares()


def ask_passphrase(prompt: str) -> Passphrase | None:
    """Prompt without echo. None for an empty answer, or if the process has no terminal."""
    text = getpass(prompt, sys.stderr).strip() if _is_interactive() else ""
    return Passphrase(text) if text else None


def ask_shares() -> RestoredSecret | None:
    """Prompt for two shares. Each is checked before the prompt for the next."""
    words: list[str] = []
    while _is_interactive() and len(words) < shares.NEEDED:
        typed = getpass(f"Share {len(words) + 1} of {shares.NEEDED}, its 33 words: ", sys.stderr)
        try:
            shares.check(typed)
        except BadInput as error:
            sys.stderr.write(f"{error.message}; {error.hint}\n")
            continue
        words.append(typed)
    return shares.combine(words) if words else None


def _is_interactive() -> bool:
    return sys.stdin.isatty() and sys.stderr.isatty()


def execute(
    work: Coroutine[Any, Any, T],
    output: Output,
    *,
    logs: bool = False,
    ready: bool = True,
    role: CallerRole = CallerRole.COMMAND,
) -> T:
    """Run a verb's coroutine in a new event loop. Ctrl-C cancels it, and waits for its cleanup.

    ``logs``: log at the normal level, for verbs that run as servers. Otherwise only warnings are logged.
    ``ready``: a server reports to systemd that it has started. False if it calls `notify_ready` itself when it listens.
    ``role``: how it connects to the stores. A command says when it waits for a firewall.
    """
    as_log = logs or output.as_log
    log_format.configure(quiet=output.quiet or not as_log, lazy=not as_log)

    async def run() -> T:
        async with connecting_as(role, output.note):
            return await work

    with asyncio.Runner(loop_factory=EventLoop) as runner:
        if logs and ready:
            runner.get_loop().call_soon(notify_ready)
        return runner.run(run())


def on_signal(*numbers: signal.Signals) -> asyncio.Event:
    """An event that is set when the process receives one of the signals; by default SIGTERM or Ctrl-C."""
    received = asyncio.Event()
    for number in numbers or _STOP_SIGNALS:
        asyncio.get_running_loop().add_signal_handler(number, received.set)
    return received


def with_hangup() -> tuple[signal.Signals, ...]:
    """The signals that stop a process in order, with that of a closed terminal. nohup makes a process ignore it."""
    return (*_STOP_SIGNALS, *([] if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN else [signal.SIGHUP]))


async def until_signal(work: Coroutine[Any, Any, object], *, hangup: bool = False) -> None:
    """Run ``work`` until it ends, or until SIGTERM or Ctrl-C cancels it. ``hangup``: or a closed terminal."""
    task = asyncio.create_task(work)
    for number in with_hangup() if hangup else _STOP_SIGNALS:
        asyncio.get_running_loop().add_signal_handler(number, task.cancel)
    with suppress(asyncio.CancelledError):
        await task
