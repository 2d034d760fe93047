"""The steps that protect a successor again, if no cluster manager runs it."""

from __future__ import annotations

import shlex
from pathlib import Path

from rich.markup import escape

from threefold.cli.recover.files import FilesOutcome, up_step
from threefold.host.init.after_attack import steps_after_attack
from threefold.host.init.from_stores.successor import has_source
from threefold.host.up.up_lock import is_free
from threefold.protect.primary.commit_rules import wanted_standby_names
from threefold.settings.deployment_reader import deployment_of
from threefold.settings.home import Home
from threefold.settings.sections.sections import Settings


def protection_steps(settings: Settings, config: Path, files: FilesOutcome, superuser: str) -> list[str]:
    """Return the user's steps to protect the recovered database again.

    In each step, a command follows a colon and two spaces.
    """
    if settings.system.as_of is not None:
        return [*files.next_steps(settings), *_with_new_keys(settings, superuser)]
    home = Home(settings.folder, settings)
    option = shlex.join(["--config", str(config.absolute())])
    steps = []
    if home.lacks_key_file:
        steps.append(f"Write the key file again, with the passphrase:  {escape(home.key_export)}")
    if home.owns_primary and not is_free(home.folder):
        return [*steps, *files.next_steps(settings, managed=True), "`threefold up` protects it again by itself."]
    if deployment_of(settings).up_protects_existing_database:
        with_files = files.next_steps(settings, superuser)
        return steps + (with_files or [up_step(settings, "the database", superuser)])
    steps += [f"Start the protection:  threefold protect {escape(option)}", *files.next_steps(settings)]
    if not settings.files_standbys and not has_source(settings, config):
        steps.append(f"Let commits wait: set synchronous_standby_names = '{wanted_standby_names()}'.")
    return [*steps, f"Take a snapshot:  threefold snapshot {escape(option)}"]


def _with_new_keys(settings: Settings, superuser: str) -> list[str]:
    """Return the steps for a folder whose keys an attacker may have."""
    steps = []
    for step in steps_after_attack(settings, superuser):
        command, _, remark = step.partition("   # ")
        steps.append(escape(f"{remark[0].upper()}{remark[1:]}:  {command}"))
    return steps
