"""Says how to change a server, in the terms of the tool that manages it. Pure.

``manager`` is None for a plain server, whose advice is SQL. ALTER SYSTEM reaches one node of a cluster, and hides the
tool's value there. So advice for a cluster changes the tool's configuration, and keeps its fail-over working:

- Patroni gives all nodes one value of synchronous_standby_names. A member in it would wait for itself once it leads.
- With synchronous_mode, Patroni writes that setting itself. The catch-up replaces the mode, so the advice turns it off.
- Without the mode, Patroni 3.1.2 to 3.3.1 remove the setting in each cycle, and earlier versions when the mode ends.
  Commits would then wait for no standby at all, so the needed version comes before the command.
- CloudNativePG has no hook before a promotion, so commits also wait for a replica, which the operator chooses.

A command ends its line, so that it can be pasted.
"""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Final

from threefold.kernel.output.remedy import Command, Remedy
from threefold.kernel.output.sql_text import identifier, literal
from threefold.protect.primary.active_site import APPLICATION_NAME
from threefold.protect.primary.cluster_manager import Manager, PatroniVersion, Tool, is_ours
from threefold.protect.primary.commit_rules import (
    all_required,
    listed_standbys,
    our_ack_is_required,
    parse_standby_names,
    wanted_standby_names,
)

NAMES: Final = "synchronous_standby_names"
RELOAD: Final = "SELECT pg_reload_conf();"
HOOK: Final = "threefold catch-up"
REMOVE_HOOK: Final = f"Remove `{HOOK}` from pre_promote on each node: without the stores, it refuses every promotion."
_MIN_PATRONI: Final = "3.3.2"
_RESTART: Final = "-- and restart PostgreSQL"
_MIN_INSTANCES: Final = 3  # after a fail-over, commits need a replica that is left
_YAML_WORDS: Final = frozenset({"y", "n", "yes", "no", "on", "off", "true", "false", "null"})


def standby_names(
    manager: Manager | None, agents: Iterable[str] = (), *, current: str = "", us: str = APPLICATION_NAME
) -> str:
    """Build the synchronous_standby_names with which commits wait for Threefold on whichever node leads.

    The value includes the files ``agents``. For CloudNativePG it also includes members of the cluster, which only say
    how many replicas to wait for.
    """
    if manager is None:
        return wanted_standby_names(agents, current=current, us=us)
    others = [name for name in dict.fromkeys(listed_standbys(current)) if not is_ours(name, us)]
    required = [name for name in others if our_ack_is_required(current, name)]
    if manager.tool is Tool.PATRONI:
        return all_required([us, *agents, *(name for name in required if name in manager.receivers)])
    outside = [name for name in required if not is_instance(manager, name)]
    members = [name for name in dict.fromkeys((*others, *manager.replicas)) if is_instance(manager, name)]
    count, listed = parse_standby_names(current) or (0, ())
    awaited = count - sum(not is_instance(manager, name) for name in listed)
    return all_required([us, *agents, *outside, *members[: max(awaited, 1)]])


def released_names(current: str) -> str | None:
    """Return synchronous_standby_names without Threefold's standbys, or None if commits need none of them."""
    count, listed = parse_standby_names(current) or (0, ())
    others = [name for name in dict.fromkeys(listed) if not is_ours(name)]
    lists_none_of_ours = len(others) == len(set(listed))
    others_suffice = len(others) >= count or "*" in others
    if lists_none_of_ours or others_suffice:
        return None
    return f"FIRST {len(others)} ({', '.join(map(identifier, others))})" if others else ""


def names_without_ours(current: str) -> str:
    """Return synchronous_standby_names without any name that a connected standby of Threefold would match."""
    count, listed = parse_standby_names(current) or (0, ())
    others = [name for name in dict.fromkeys(listed) if not is_ours(name) and name != "*"]
    method = "ANY" if re.match(r"\s*ANY\s+\d", current, re.IGNORECASE) else "FIRST"
    return f"{method} {min(count, len(others))} ({', '.join(map(identifier, others))})" if others else ""


def is_instance(manager: Manager, name: str) -> bool:
    """Decide whether ``name`` is one that CloudNativePG gives to an instance of the cluster."""
    return re.fullmatch(rf"{re.escape(manager.cluster.lower())}-(\d+|placeholder)", name) is not None


def replaced_standbys(manager: Manager | None, current: str, wanted: str) -> str:
    """Warn which standbys commits cease to wait for if synchronous_standby_names changes to ``wanted``.

    Returns "" if there are none.
    """
    gone = [name for name in dict.fromkeys(listed_standbys(current)) if name not in listed_standbys(wanted)]
    gone = [name for name in gone if not is_ours(name)]
    if manager is None or manager.tool is Tool.CLOUDNATIVEPG:
        gone = [name for name in gone if name != "*" and not (manager and is_instance(manager, name))]
        return f"With this change, commits no longer wait for {', '.join(gone)}." if gone else ""
    if not gone:
        return ""
    return (
        f"This change turns synchronous_mode off, and ends the wait for {', '.join(gone).replace('*', 'a replica')}. "
        f"Add the pre_promote hook `{HOOK}` first: with it, a fail-over loses no commit without a synchronous replica."
    )


def change(manager: Manager | None, settings: Mapping[str, str], *, restart: bool = False, slot: str = "") -> str:
    """Write the steps that put ``settings`` into force on every node: SQL, patronictl commands, or YAML.

    Each step for a manager is on a line of its own. ``restart`` adds the restart that a setting needs. ``slot`` is a
    replication slot that Patroni must keep as well.
    """
    if manager is None:
        statements = (f"ALTER SYSTEM SET {name} = {literal(value)};" for name, value in settings.items())
        return " ".join([*statements, _RESTART if restart else RELOAD])
    if manager.tool is Tool.PATRONI:
        lines = [*_version_lines(manager, settings), _edit_config(manager, settings, slot)]
        lines += [restart_nodes(manager)] if restart else []
    else:
        lines = [f"# in {_resource(manager)}", *_block({"spec": _spec(manager, settings)})]
    if altered := sorted(manager.altered.intersection(settings)):
        lines += ["-- then on each node, because ALTER SYSTEM hides that value:", reset(altered)]
    return "\n".join(lines)


def hint(manager: Manager | None, settings: Mapping[str, str], *, current: str = "", slot: str = "") -> str:
    """Write how to put ``settings`` into force, like `change`, but as the end of a one-line hint.

    ``current`` is the present value of synchronous_standby_names.
    """
    if manager is None:
        return f"on the primary: {change(None, settings)}"
    if manager.altered.intersection(settings):
        return Remedy(Command("check").quoted, f" shows the steps: ALTER SYSTEM hides the value of {manager.tool}")
    if manager.tool is Tool.CLOUDNATIVEPG:
        return f"in {_resource(manager)}: spec: {_flow(_spec(manager, settings))}"
    replaces = NAMES in settings and replaced_standbys(manager, current, settings[NAMES])
    first = f"add the pre_promote hook `{HOOK}`, which replaces a synchronous replica; then: " if replaces else ""
    if _needs_version(manager, settings):
        upgrade = f"upgrade a Patroni older than {_MIN_PATRONI}, which removes this value"
        if manager.version is PatroniVersion.BEFORE_3_2:
            upgrade = f"upgrade Patroni to {_MIN_PATRONI} or later: this one is older than 3.2"
        first = f"{upgrade}; {first or 'then: '}"
    return first + _edit_config(manager, settings, slot)


def reset(names: Iterable[str]) -> str:
    """Write the SQL that removes the values which ALTER SYSTEM has given to these settings on one node."""
    return " ".join([*(f"ALTER SYSTEM RESET {name};" for name in names), RELOAD])


def restart_nodes(manager: Manager | None) -> str:
    """Write the step that restarts PostgreSQL on every node, in the terms of the manager, if any."""
    if manager is None:
        return _RESTART
    if manager.tool is Tool.CLOUDNATIVEPG:
        return "# the operator restarts the instances"
    return f"patronictl restart {shlex.quote(manager.cluster or 'CLUSTER')} --pending"


def keep_slot(manager: Manager, slot: str) -> str:
    """Write the command or the YAML with which the manager keeps our replication slot on every node."""
    if manager.tool is Tool.PATRONI:
        return _edit_config(manager, {}, slot)
    slots = {"highAvailability": {"enabled": True}, "synchronizeReplicas": {"enabled": True}}
    return "\n".join([f"# in {_resource(manager)}", *_block({"spec": {"replicationSlots": slots}})])


def drop_slot(manager: Manager | None, slot: str) -> str:
    """Write the SQL or the command that removes our replication slot permanently.

    Patroni would create a permanent slot again, and drops a slot that it does not know. So for Patroni, the command
    removes the slot from its configuration.
    """
    if manager is not None and manager.tool is Tool.PATRONI:
        return f"{_edit_config(manager, {})} -s {shlex.quote(f'slots.{slot}=null')}"
    return f"SELECT pg_drop_replication_slot({literal(slot)});"


def admit(manager: Manager | None, rules: Sequence[str]) -> str:
    """Write the instructions for adding ``rules`` to pg_hba.conf, in the terms of the manager, if any.

    Patroni gets no command for that: one would replace the list that admits its replicas.
    """
    if manager is None:
        return "\n".join([f"at the top of pg_hba.conf, and run {RELOAD}", *(f"  {rule}" for rule in rules)])
    entries = [f"  - {_scalar(rule)}" for rule in rules]
    if manager.tool is Tool.CLOUDNATIVEPG:
        return "\n".join([f"at the top of spec.postgresql.pg_hba in {_resource(manager)}:", *entries])
    return "\n".join(
        [
            "at the top of Patroni's list postgresql.pg_hba, and keep its other entries:",
            *entries,
            "The list is in each node's patroni.yml, or in `patronictl show-config`.",
            "Without one, add the lines to pg_hba.conf on each node. Then:",
            f"  patronictl reload {shlex.quote(manager.cluster or 'CLUSTER')}",
        ]
    )


def add_hook() -> str:
    """Write the YAML that makes Patroni run `threefold catch-up` before it promotes a node.

    It is meant for each node's file and not for the dynamic configuration, because a node on which the command fails is
    never promoted.
    """
    return "\n".join(
        [
            "# in each node's patroni.yml; test it with a switchover",
            "# (docs/howto/patroni.md)",
            "postgresql:",
            f"  pre_promote: {HOOK} --data-dir DIR --server URL --token-file FILE",
        ]
    )


def is_verbatim(advice: str) -> bool:
    """Decide whether a text of advice has a command or YAML, and so must be printed without wrapping."""
    return re.search(r"patronictl |^apt-get |^(?:spec|postgresql):$|^  - ", advice, re.MULTILINE) is not None


def _lists_ours(settings: Mapping[str, str]) -> bool:
    """Decide whether ``settings`` put the DRaaS server or a files agent into synchronous_standby_names."""
    return any(map(is_ours, listed_standbys(settings.get(NAMES, ""))))


def _needs_version(manager: Manager, settings: Mapping[str, str]) -> bool:
    """Decide whether the advice must name a minimum version of Patroni, as this one may remove our standby name."""
    return _lists_ours(settings) and manager.version is not PatroniVersion.KEEPS_OUR_NAME


def _version_lines(manager: Manager, settings: Mapping[str, str]) -> list[str]:
    """Write the shell comments that name the version of Patroni that ``settings`` need, if that is in doubt."""
    if not _needs_version(manager, settings):
        return []
    if manager.version is PatroniVersion.BEFORE_3_2:
        return [
            f"# First upgrade Patroni to {_MIN_PATRONI} or later on every node. This one is",
            "# older than 3.2, and can remove the value.",
        ]
    return [
        f"# Needs Patroni {_MIN_PATRONI} or later on every node: 3.1.2 to 3.3.1 remove the",
        "# value within seconds, and commits then wait for no standby.",
        f"# To see the versions: patronictl version {shlex.quote(manager.cluster or 'CLUSTER')}",
    ]


def _edit_config(manager: Manager, settings: Mapping[str, str], slot: str = "") -> str:
    """Write the ``patronictl edit-config`` command that applies ``settings`` and makes ``slot`` permanent.

    patronictl reads each value as YAML, and removes a key whose value is null.
    """
    words = ["patronictl", "edit-config", *([manager.cluster] if manager.cluster else [])]
    if _lists_ours(settings):
        words += ["-s", "synchronous_mode=false"]
    if slot:
        words += ["-s", f"slots.{slot}.type=physical"]
    for name, value in settings.items():
        plain = re.fullmatch(r'\w[\w (),"-]*', value)
        words += ["-p", f"{name}={value if plain else json.dumps(value or None)}"]
    return shlex.join(words)


def _resource(manager: Manager) -> str:
    """Name the Kubernetes resource of a CloudNativePG cluster, for the advice."""
    return f"the CloudNativePG Cluster {manager.cluster}".rstrip()


def _spec(manager: Manager, settings: Mapping[str, str]) -> dict[str, Any]:
    """Translate PostgreSQL ``settings`` into the ``spec`` of a CloudNativePG Cluster.

    synchronous_standby_names becomes the section ``synchronous``. If commits wait for a replica, enough instances are
    requested for one to be left after a fail-over.
    """
    spec: dict[str, Any] = {"postgresql": {}}
    if parameters := {name: value for name, value in settings.items() if name != NAMES}:
        spec["postgresql"]["parameters"] = parameters
    if NAMES not in settings:
        return spec
    listed = listed_standbys(settings[NAMES])
    outside = [name for name in listed if not is_instance(manager, name)]
    members = len(listed) - len(outside)
    synchronous = {
        "method": "first",
        "number": len(listed),
        "maxStandbyNamesFromCluster": members,
        "standbyNamesPre": outside,
        "standbyNamesPost": [],
        "dataDurability": "required",
    }
    spec["postgresql"]["synchronous"] = synchronous if listed else None
    instances = 1 + sum(is_instance(manager, name) for name in manager.replicas)
    if members and instances < _MIN_INSTANCES and any(map(is_ours, outside)):
        return {"instances": max(_MIN_INSTANCES, members + 2), **spec}
    return spec


def _block(mapping: Mapping[str, Any], indent: str = "") -> Iterator[str]:
    """Yield the lines of a mapping as indented YAML."""
    for key, value in mapping.items():
        if isinstance(value, dict):
            yield f"{indent}{key}:"
            yield from _block(value, indent + "  ")
        else:
            yield f"{indent}{key}: {_flow(value)}" + ("  # at least" if key == "instances" else "")


def _flow(value: Any) -> str:
    """Write a value as YAML on one line, with braces and brackets."""
    if isinstance(value, dict):
        return "{" + ", ".join(f"{key}: {_flow(each)}" for key, each in value.items()) + "}"
    if isinstance(value, list):
        return "[" + ", ".join(map(_flow, value)) + "]"
    return _scalar(value) if isinstance(value, str) else json.dumps(value)


def _scalar(text: str) -> str:
    """Write a text as a YAML string, with quotes unless it is certain to be read as that text."""
    plain = re.fullmatch(r"[a-z][a-z0-9_ ./-]*", text) and text not in _YAML_WORDS
    return text if plain else json.dumps(text)
