"""The steps that protect a recovered database again, with or without Patroni or CloudNativePG as its manager."""

from __future__ import annotations

import shlex
from pathlib import Path

from rich.markup import escape

from threefold.cli.recover.recovered_files import files_steps, needs_new_keys, up_step
from threefold.host.init.after_attack_steps import steps_after_attack
from threefold.host.init.from_stores.successor import has_source
from threefold.host.recovering.files_step import FilesOutcome
from threefold.host.up.up_lock import is_free
from threefold.protect.primary import manager_advice
from threefold.protect.primary.cluster_manager import Manager, Tool
from threefold.protect.primary.commit_rules import wanted_standby_names
from threefold.recover.request import RecoveryResult
from threefold.settings.deployment_reader import deployment_of
from threefold.settings.home import Home
from threefold.settings.sections.sections import Settings

_REPLAY = "First start it with pg_ctl, and wait until it accepts writes."
_START = (
    "Start Patroni on this folder, with an empty DCS or a new scope; then the others.",
    "If Patroni's postgresql.listen has another address, stop this server before.",
)
_PROTECT = "Name all nodes in \\[system] dsn, start `threefold protect`, and take a snapshot."
_OPERATOR_STEPS = (
    "To return to CloudNativePG, clone this server into a new Cluster. It must listen",
    "on an address that the pods reach, and admit their replication user:",
    "  spec:",
    "    bootstrap: {pg_basebackup: {source: recovered}}",
    "    externalClusters:",
    "      - name: recovered",
    "        connectionParameters: {host: HOST, port: 'PORT', user: ROLE}",
    "        password: {name: SECRET, key: password}",
    "Stop all writes here first. Then point \\[system] dsn at the new Cluster, start",
    "`threefold protect`, and follow `threefold check`. CloudNativePG discourages this",
    "method for a server that it does not manage; see docs/howto/kubernetes.md.",
)


def protection_steps(settings: Settings, config: Path, files: FilesOutcome, superuser: str) -> list[str]:
    """Return the user's steps to protect the recovered database again.

    In each step, a command follows a colon and two spaces.
    """
    if needs_new_keys(settings, files):
        return [*files_steps(files, settings), *_with_new_keys(settings, superuser)]
    home = Home(settings.folder, settings)
    option = shlex.join(["--config", str(config.absolute())])
    steps = []
    if home.lacks_key_file:
        steps.append(f"Write the key file again, with the passphrase:  {escape(home.key_export)}")
    if home.owns_primary and not is_free(home.folder):
        return [*steps, *files_steps(files, settings, managed=True), "`threefold up` protects it again by itself."]
    if deployment_of(settings).up_protects_existing_database:
        with_files = files_steps(files, settings, superuser)
        return steps + (with_files or [up_step(settings, "the database", superuser)])
    steps += [f"Start the protection:  threefold protect {escape(option)}", *files_steps(files, settings)]
    if not settings.files_standbys and not has_source(settings, config):
        steps.append(f"Let saves wait: set synchronous_standby_names = '{wanted_standby_names()}'.")
    return [*steps, f"Take a snapshot:  threefold snapshot {escape(option)}"]


def _with_new_keys(settings: Settings, superuser: str) -> list[str]:
    """Return the steps for a folder whose keys an attacker may have."""
    steps = []
    for step in steps_after_attack(settings, superuser):
        command, _, remark = step.partition("   # ")
        steps.append(escape(f"{remark[0].upper()}{remark[1:]}:  {command}"))
    return steps


def managed_steps(done: RecoveryResult, settings: Settings, *, as_method: bool) -> list[str]:
    """How a successor becomes a protected cluster again. Empty for an isolated copy and for a plain server."""
    if done.manager is None or done.connections.isolated:
        return []
    replay = [] if done.promoted else [_REPLAY]
    if done.manager is Tool.CLOUDNATIVEPG:
        return [*replay, *_OPERATOR_STEPS]
    patroni = Manager(Tool.PATRONI)  # the new cluster can have another name
    names = {manager_advice.NAMES: manager_advice.standby_names(patroni, settings.files_standbys)}
    steps = [] if as_method else [*replay, *_START]  # as a method, this command was started by Patroni itself
    return [
        *steps,
        _PROTECT,
        "Saves wait for the stores if Patroni's parameters say so:",
        f"  {escape(manager_advice.change(patroni, names))}",
        "Then `threefold check` shows what else the cluster needs.",
    ]
