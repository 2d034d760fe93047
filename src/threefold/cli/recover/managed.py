"""The steps after the recovery of a database that Patroni or CloudNativePG managed."""

from __future__ import annotations

from rich.markup import escape

from threefold.protect.primary import manager_advice
from threefold.protect.primary.cluster_manager import Manager, Tool
from threefold.recover.request import RecoveryResult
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


def next_steps(done: RecoveryResult, settings: Settings, *, as_method: bool) -> list[str]:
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
        "Commits wait for the stores if Patroni's parameters say so:",
        f"  {escape(manager_advice.change(patroni, names))}",
        "Then `threefold check` shows what else the cluster needs.",
    ]
