"""The steps and the output that `threefold service install` and `install-storage` share."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from threefold.cli.service.options import UnitOptions
from threefold.cli.shared.common import execute
from threefold.cli.shared.output import Output
from threefold.host.systemd import install
from threefold.host.systemd.account import run_threefold
from threefold.host.systemd.install import Installation
from threefold.host.systemd.take_over import await_firewalls, check_hand_over, start_services
from threefold.host.systemd.unit_folder import SYSTEM_UNITS
from threefold.host.systemd.units import Runtime, Service
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import BadInput, Refused
from threefold.kernel.installation import lasting_python, systemd_runs
from threefold.settings.console_folder import STATE_DIR


def install_services(
    services: Sequence[Service],
    given: UnitOptions,
    *,
    check: str,
    first: Sequence[str] = (),
    user: str = "threefold",
    of_up: Path | None = None,
    obsolete: Sequence[str] = (),
) -> None:
    """Install the services, and print the result, which ends with the command ``check``.

    ``first``: a command that the user of the services runs before they start. ``user``: the default of --user.
    ``of_up``: the folder whose running `threefold up` the services replace. ``obsolete``: units to remove.
    """
    runtime = _runtime(given, given.user or user)
    output, plan = given.output, install.plan_installation(services, runtime, given.unit_dir or SYSTEM_UNITS, obsolete)
    started = False
    if given.dry_run:
        if not given.unit_dir and not install.check_installation(plan):
            output.warn(f"the rights of the user {runtime.user} were not tested: that needs root and an existing user")
        texts = [f"[bold]# {plan.folder / name}[/]\n{text}" for name, text in plan.files.items()]
        lines = [*texts, *_summary(plan, "would create", "would remove"), "Nothing was changed."]
    elif given.unit_dir:
        install.write_units(plan)
        lines = [
            *_summary(plan, "to create:", "to remove:"),
            f"The units were written to {plan.folder}, and are not installed.",
        ]
    else:
        started = _install(plan, output, first, of_up, start=not given.no_start)
        follows_report = bool(of_up and started) and not output.verbose  # `up` has printed the commands
        end = f"The services run as {runtime.user}, and start at each boot."
        end += "" if follows_report and check.startswith("threefold status") else f" Next:\n  {check}"
        end = end if started else "The services start at the next boot."
        summary = _summary(plan, "created", "removed", with_details=output.verbose)
        lines = [*(_limits(plan) if follows_report else summary), end]
    show = output.result if given.dry_run else output.report  # the lines of a unit must stay whole
    show({**_facts(plan), "dry_run": given.dry_run, "started": started}, *lines)


def _runtime(given: UnitOptions, user: str) -> Runtime:
    if not re.fullmatch(r"[A-Za-z_][A-Za-z0-9_.-]{0,30}", user):
        raise BadInput(f"invalid user name {user!r}", hint="use letters, digits and hyphens: --user threefold")
    default = Path("/var/lib", "threefold" if user == "threefold" else f"threefold-{user}")
    return Runtime(lasting_python(), user, (given.state_dir or default).resolve(), given.log.value)


def _install(plan: Installation, output: Output, first: Sequence[str], of_up: Path | None, *, start: bool) -> bool:
    """Returns whether the services were started."""
    if plan.replaced and not start and systemd_runs():
        raise Refused(f"--no-start would remove {plan.replaced[0]} without a successor", hint="omit --no-start")
    account = install.prepare_host(plan)
    if first and (problem := run_threefold(plan.runtime, account, *first)):
        raise BadInput(f"cannot create the bucket: {problem}", hint="--bucket is for the first installation only")
    if of_up and start and systemd_runs():
        execute(await_firewalls(of_up), output)
        check_hand_over(of_up, plan)
    install.write_units(plan)
    if start and not systemd_runs():
        output.warn("systemd is not running: the services are enabled, but not started")
        start = False
    install.enable(plan)
    if start:
        execute(start_services(plan, of_up, SystemClock(), output.note), output)
    return start


def _summary(plan: Installation, create: str, remove: str, *, with_details: bool = True) -> Iterator[str]:
    yield from (f"{change:<10} {name}" for name, change in plan.changes.items())
    yield from (f"{remove:<10} {name}" for name in plan.replaced)
    if plan.account is None:
        yield f"{create:<10} the user {plan.runtime.user}"
    yield from (f"{create:<10} {path}{'/' if is_folder else ''}" for path, is_folder in plan.new_paths.items())
    yield ""
    for service in plan.services:
        if service.arguments[0] == "console":
            yield f"For the console's links:  {_link_command(service, plan.runtime)}"
    yield from _limits(plan)
    yield from _details(plan) if with_details else ()


def _limits(plan: Installation) -> Iterator[str]:
    for service in (each for each in plan.services if each.data_dirs):
        yield (
            f"After a switch, the PostgreSQL of {service.name} can write only to the unit's ReadWritePaths=. Add the "
            f"folders of archive_command and of new tablespaces:  systemctl edit {service.name}"
        )


def _details(plan: Installation) -> Iterator[str]:
    for service in (each for each in plan.services if each.watches):
        yield f"Each start of {service.name} raises fs.inotify.max_user_watches to {service.watches}, if it is lower."
    if any(service.schedule is None for service in plan.services):
        yield f"For Prometheus, list in file_sd_configs:  {plan.runtime.targets_dir}/*.json"


def _link_command(console: Service, runtime: Runtime) -> str:
    moved = console.in_state_dir.items() if runtime.state_dir != STATE_DIR else ()
    variables = [f"{name}={shlex.quote(str(runtime.state_dir / folder))}" for name, folder in moved]
    return " ".join([*variables, shlex.join(["threefold", *console.arguments, "--link"])])


def _facts(plan: Installation) -> dict[str, Any]:
    return {
        "units": [
            {"unit": name, "file": plan.folder / name, "change": plan.changes[name], "text": text}
            for name, text in plan.files.items()
        ],
        "replaced": plan.replaced,
        "user": plan.runtime.user,
        "new_user": plan.account is None,
        "new_folders": [path for path, is_folder in plan.new_paths.items() if is_folder],
        "new_files": [path for path, is_folder in plan.new_paths.items() if not is_folder],
    }
