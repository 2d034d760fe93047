"""`threefold up`: runs all servers of a folder in the foreground.

It first asks for missing secrets, and checks whether the servers can start.
"""

from __future__ import annotations

import os
import re
import shlex
import sys

from rich.markup import escape

from threefold.cli.up.lossy_output import drop_output_without_room
from threefold.cli.up.options import UpOptions
from threefold.cli.up.question import may_ask
from threefold.host.init.from_stores.successor import follows_attack, is_new, is_recovered
from threefold.host.systemd.folder_services import running_services, stopped_services
from threefold.host.systemd.sudo import as_root
from threefold.host.up import hand_over
from threefold.host.up.start_obstacles import obstacles, refusal, standby_folder
from threefold.host.up.up_lock import hold_up_lock, is_free, up_is_service
from threefold.kernel.errors import BadInput, Refused
from threefold.kernel.installation import systemd_runs
from threefold.kernel.parsing import text_file
from threefold.kernel.process.child_process import start_child
from threefold.settings.home import Home
from threefold.settings.no_credentials import (
    credential_remedies,
    credential_warnings,
    lacks_credentials,
    replace_command,
)
from threefold.settings.sections.toml_tables import OFF


def up(given: UpOptions) -> None:
    drop_output_without_room()
    home = Home.at(given.folder, new_store=given.new_store)
    _check_options(given, home)
    home = with_missing_secrets(home, given)
    services = _services_that_run(home, given)
    if given.take_over and (home.owns_primary or not services) and not is_free(home.folder):
        from threefold.cli.up import foreground  # noqa: PLC0415 - a slow import

        foreground.take_over_beside(home, given)
        return
    if services:
        _beside_services(home, given, services)
        return
    if _begins_with_services(home, given):
        from threefold.cli.up import foreground  # noqa: PLC0415 - a slow import

        if foreground.protect_by_services(home, given):
            return
        home = Home.at(given.folder)
    with hold_up_lock(home.folder, standby_folder(home)) as lock:
        hand_over.clear(home.folder)
        home.link_stores()
        error = refusal(obstacles(home, new_store=given.new_store, stores_only=given.stores_only))
        if error is not None:
            raise error
        from threefold.cli.up import foreground  # noqa: PLC0415 - takes a second, which a refusal does not need

        installer = foreground.run_servers(home, given, lock)
    if code := installer.wait():  # it continues when the lock is free
        sys.exit(code)


def _services_that_run(home: Home, given: UpOptions) -> list[str]:
    """The services of the folder, unless this process is one of them."""
    is_service = up_is_service() or (given.stores_only and "NOTIFY_SOCKET" in os.environ)
    return [] if is_service else running_services(home.folder)


def _begins_with_services(home: Home, given: UpOptions) -> bool:
    """Decide whether the services protect a recovered server from the start, without a hand-over from `up`.

    People wait for that. Local stores have to run before. Only a running `up` passes on --agent, and the variables that
    override settings.
    """
    if not (given.service and given.admin and is_recovered(home.settings) and systemd_runs()):
        return False
    from threefold.host.systemd.system_settings import is_override  # noqa: PLC0415 - a slow import

    needs_up = given.agent or home.local_stores or any(map(is_override, os.environ))
    return not needs_up and is_free(home.folder)


def _beside_services(home: Home, given: UpOptions, services: list[str]) -> None:
    folder = shlex.quote(str(home.folder))
    if home.owns_primary and (given.recover or given.new_store):
        unit = f"threefold-up@{home.settings.system.name}"
        raise Refused(
            f"systemd runs {home.folder}", hint=f"systemctl stop {unit}, then repeat this command with --service"
        )
    _start_the_rest(home, given)
    if not (home.owns_primary or given.stores_only):
        from threefold.cli.up import foreground  # noqa: PLC0415 - a slow import

        foreground.beside_services(home, given, services)
        return
    given.output.report(
        {"services": services},
        f"systemd already runs {escape(folder)}, so nothing was started.",
        "  the services:  threefold service list",
        f"  the state:     threefold status --config {escape(shlex.quote(str(home.config)))}",
    )


def _start_the_rest(home: Home, given: UpOptions) -> None:
    """Start the folder's stopped systemd units if --service was given; otherwise warn about them."""
    if not (stopped := stopped_services(home.folder)):
        return
    arguments = ["service", "install", str(home.folder)]
    if not given.service:
        given.output.warn(
            f"not running: {', '.join(stopped)}. To start them: threefold {escape(shlex.join(arguments))}"
        )
        return
    if code := start_child(as_root([*arguments, *given.output.options])).wait():
        sys.exit(code)


def _check_options(given: UpOptions, home: Home) -> None:
    """Check that the options of `threefold up` fit each other and the folder. Raises BadInput."""
    if given.agent:
        from threefold.host.up.file_agents import local_agents  # noqa: PLC0415 - a slow import

        local_agents(home.settings, given.agent)
    if given.stores_only and (given.admin or given.new_store or given.agent or given.service or given.take_over):
        raise BadInput("--stores-only starts nothing but the stores that have data", hint="omit the other options")
    if home.owns_primary and given.admin:
        raise BadInput(
            f"--admin is for an existing database, but {given.folder} has its own",
            hint="omit it: `threefold up` configures this database, and --recover recovers it",
        )
    if given.stop_on_failure and not home.owns_primary:
        raise BadInput(
            "--stop-on-failure is for a database in DIR/primary, but these settings name an existing one",
            hint="omit it: saves wait for these servers, so `threefold up` restarts them",
        )
    if given.recover and not home.owns_primary:
        raise BadInput(
            "--recover is for a database in DIR/primary, but these settings name an existing one",
            hint="add --stores-only instead, which prints the command that recovers it",
        )


def with_missing_secrets(home: Home, given: UpOptions) -> Home:
    """Complete the folder, and return it with its new settings.

    A plain later `up` asks nothing, and tests no lost store: commits may be waiting for it, also on a terminal that no
    person reads.
    """
    if given.for_recover:
        return home
    if given.stores_only or up_is_service() or not _may_lack_secrets(home):
        _warn_of_stores(home, given)
        return home
    from threefold.cli.init.prompts import TerminalDialogue  # noqa: PLC0415
    from threefold.cli.init.restart import restart_lines  # noqa: PLC0415 - a complete folder does not need these
    from threefold.cli.init.secrets import SecretQuestions  # noqa: PLC0415
    from threefold.host.init.dialogue import Dialogue  # noqa: PLC0415
    from threefold.host.systemd.folder_services import running_services  # noqa: PLC0415

    is_running = bool(running_services(home.folder)) or not is_free(home.folder)
    is_setup = bool(is_new(home.settings) or given.recover or given.admin or given.service or is_running)
    dialogue = TerminalDialogue() if is_setup and may_ask(given.output) else Dialogue()
    questions = SecretQuestions(home.config, dialogue, given.output)
    questions.for_settings(only_alerts=not is_setup)
    if is_setup:
        questions.for_stores()
    if is_new(home.settings) and not follows_attack(home.settings):  # the old password is a stolen one
        questions.for_role(asks=not given.admin)
    if is_running and (questions.given or questions.stores):
        given.output.warn("\n".join(restart_lines(home.settings)))
    completed = Home.at(given.folder, new_store=given.new_store)
    if len(questions.lost) == 1:  # a replacement needs both other stores
        given.output.note(
            f"going on without {questions.lost[0]}. To replace it later: {replace_command(questions.lost[0])}"
        )
    else:
        _warn_of_stores(completed, given)
    return completed


def _warn_of_stores(home: Home, given: UpOptions) -> None:
    warnings_of = credential_warnings if given.output.shows_details else credential_remedies
    for warning in warnings_of(home.settings):
        given.output.warn(escape(warning))


def _may_lack_secrets(home: Home) -> bool:
    settings = home.settings
    if is_new(settings) or any(lacks_credentials(settings, store) for store in settings.store):
        return True
    text = text_file.read_text(home.config)
    files = re.findall(r"file:(secrets/[\w.-]+)", text)
    return OFF in text or not all(os.path.lexists(home.folder / file) for file in files)
