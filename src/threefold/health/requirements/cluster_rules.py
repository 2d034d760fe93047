"""The checks of `threefold check` for a cluster: does the protection go on, whichever node leads? Pure.

rules.py judges the primary. These rules compare the other nodes with it, and look for what would end the fail-over of
Patroni or CloudNativePG. A node that does not answer is unknown, which is a warning.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Final

from threefold.health.requirements.rules import names_remedy
from threefold.kernel.errors import BadInput, ThreefoldError
from threefold.kernel.output.finding import Finding, Severity
from threefold.kernel.output.remedy import Command, Remedy
from threefold.postgres.login_refusal import access_line, is_by_access_rule, refusal_of
from threefold.protect.primary import manager_advice as advice
from threefold.protect.primary.cluster_manager import Manager, Tool, is_ours
from threefold.protect.primary.commit_rules import listed_standbys, our_ack_is_required
from threefold.protect.primary.manager_advice import NAMES
from threefold.protect.primary.primary_facts import SETTINGS, Facts, NodeFacts

SLOT: Final = "replication slot"
_PRE_PROMOTE: Final = "pre_promote"
_ALL_NODES: Final = '-- in threefold.toml, name every node in [system] dsn: "host=db1,db2,db3 port=5432 ..."'
_SAME_ON_ALL: Final = ("synchronous_commit", "fsync", "full_page_writes", "max_slot_wal_keep_size")


def judge_cluster(facts: Facts, *, sync: bool, us: str, awaited: Sequence[str] = ()) -> list[Finding]:
    """Return the findings about whether the protection goes on when another node of the cluster leads.

    ``sync`` is false for durability ``async``. ``us`` is the DRaaS server's standby name, and ``awaited`` has the files
    agents that commits are meant to wait for.
    """
    manager = facts.manager
    broken = Severity.CRITICAL if sync else Severity.WARNING
    findings = [*_writable(facts), *(each for node in facts.nodes for each in _node(facts, node, us, broken))]
    if manager is None:
        return findings
    remedy = names_remedy(facts, awaited, us)
    return [
        Finding(
            "cluster", Severity.OK, f"the {manager}: {manager.tool} owns the settings, and promotes", subject="cluster"
        ),
        *_leftovers(facts, manager, us, awaited),
        *_members_awaited(facts, manager, us, remedy),
        *_addresses(facts, manager),
        *findings,
        *_slot(facts, manager),
        *_hook(manager),
    ]


def with_catch_up(findings: Sequence[Finding], replica: str) -> list[Finding]:
    """Replace the warning about Patroni's pre_promote hook by a good finding, if the hook is known to work.

    ``replica`` is the node on which the log shows a successful catch-up, or "" if there is none.
    """
    cause = f"`{advice.HOOK}` has succeeded on {replica}, and no promotion without it has followed; each node needs it"
    seen = Finding("pre-promote", Severity.OK, cause, subject=_PRE_PROMOTE)
    return [seen if replica and each.id == seen.id else each for each in findings]


def login_remedy(manager: Manager | None, role: str, error: ThreefoldError, database: str) -> str:
    """Return the remedy for a refused login: the manager's steps if pg_hba.conf is the cause, else the hint."""
    refusal = refusal_of(error)
    if manager is None or refusal is None or not refusal.is_by_access_rule:
        return error.hint
    if not refusal.address:
        return "add " + advice.admit(manager, [f"host {database} ROLE ADDRESS scram-sha-256"])
    return "add " + advice.admit(manager, [access_line(database, role, refusal.address, tls=refusal.tls)])


def one_address(manager: Manager, host: str) -> str:
    """Explain why a connection string with only this host may lose a cluster's primary at a switchover.

    Returns "" if the host is known to follow the primary.
    """
    if manager.tool is Tool.CLOUDNATIVEPG:
        service = f"{manager.cluster}-rw"
        if host.partition(":")[0].partition(".")[0] == service:
            return ""
        return f"the dsn names {host}: unless that leads to the service {service}, protection ends at a switchover"
    return f"the dsn names only {host}: unless that address follows the leader, protection ends at a switchover"


def _addresses(facts: Facts, manager: Manager) -> Iterator[Finding]:
    """Warn if the connection string does not reach every node that the manager may promote."""
    nodes = facts.nodes
    name = "nodes"
    if len(nodes) == 1:
        if cause := one_address(manager, nodes[0].name):
            service = f"-- in threefold.toml, in [system] dsn: host={manager.cluster}-rw.NAMESPACE.svc"
            yield Finding(
                "one-address",
                Severity.WARNING,
                cause,
                _ALL_NODES if manager.tool is Tool.PATRONI else service,
                subject=name,
            )
        return
    replicas = {each for node in nodes if node.manager for each in node.manager.replicas}
    omitted = sorted(replicas - {node.member for node in nodes})
    unnamed = sum(bool(node.error) or (node.in_recovery and not node.member) for node in nodes)
    if len(omitted) > unnamed:
        which = ", ".join(omitted) if not unnamed else f"{len(omitted) - unnamed} of {', '.join(omitted)}"
        cause = f"the dsn omits the replica {which}"
        effect = f"if {manager.tool} promotes it, protection ends"
        yield Finding("nodes-omitted", Severity.WARNING, cause, _ALL_NODES, effect, subject=name)


def _writable(facts: Facts) -> Iterator[Finding]:
    """Fail the check if more than one server in the connection string accepts writes."""
    servers = {(each.system, each.started): each.name for each in facts.nodes if not (each.error or each.in_recovery)}
    if len(servers) > 1:
        cause = f"{len(servers)} servers accept writes: {', '.join(servers.values())}"
        yield Finding(
            "several-primaries",
            Severity.CRITICAL,
            cause,
            Remedy("-- ", Command("status").quoted, " says which one to stop"),
            subject="nodes",
        )


def _node(facts: Facts, node: NodeFacts, us: str, broken: Severity) -> Iterator[Finding]:
    """Check that a replica admits Threefold, and has the primary's commit settings.

    Each finding says what would happen after the replica's promotion. The primary itself yields none. ``broken`` is the
    severity for a difference with which commits would stop waiting.
    """
    name = f"node {node.name}"
    if len(facts.nodes) == 1 or not (node.error or node.in_recovery):
        return
    if error := node.error or node.replication_error:
        refused = isinstance(error, BadInput) or is_by_access_rule(error)
        effect = "Threefold could not follow its promotion" if refused else "it was not checked"
        remedy = login_remedy(facts.manager, facts.role, error, "all" if node.error else "replication")
        severity = Severity.CRITICAL if refused and facts.manager else Severity.WARNING
        kind = "node-refuses" if refused else "node-unchecked"
        yield Finding(
            f"{kind}/{node.name}", severity, f"{effect}: {error.message}", remedy if refused else "", subject=name
        )
        return
    systems = {each.system for each in facts.nodes if not (each.error or each.in_recovery)}
    if systems and node.system not in systems:
        cause = "it is a replica of another database system"
        yield Finding(
            f"node-of-other-system/{node.name}",
            Severity.WARNING,
            cause,
            "-- in threefold.toml, remove it from [system] dsn",
            subject=name,
        )
        return
    found = [_difference(facts, node, setting, severity) for setting, severity in _differing(facts, node, us, broken)]
    yield from found
    if not found and not node.altered.intersection(SETTINGS):
        yield Finding(
            f"node/{node.name}",
            Severity.OK,
            "a replica that admits Threefold, with the primary's commit settings",
            subject=name,
        )


def _differing(facts: Facts, node: NodeFacts, us: str, broken: Severity) -> Iterator[tuple[str, Severity]]:
    """Yield the settings in which a replica differs harmfully from the primary, each with the severity of its finding.

    Values of ALTER SYSTEM on a managed node are left out, because they have a finding of their own.
    """
    if NAMES not in node.altered and _awaited(facts.settings[NAMES], us) - _awaited(node.settings[NAMES], us):
        yield NAMES, broken
    for name in _SAME_ON_ALL:
        values = {each[name] for each in (facts.settings, node.settings) if name in each}
        if len(values) > 1 and name not in node.altered:
            yield name, Severity.WARNING


def _awaited(names: str, us: str) -> set[str]:
    """Return Threefold's standbys that every commit waits for with this value of synchronous_standby_names."""
    return {name for name in listed_standbys(names) if is_ours(name, us) and our_ack_is_required(names, name)}


def _difference(facts: Facts, node: NodeFacts, name: str, severity: Severity) -> Finding:
    """Build the finding that the setting ``name`` differs between a replica and the primary, with its remedy."""
    value = facts.settings[name]
    manager = facts.manager
    cause = f"{name} is {node.settings[name]!r} on this replica, and {value!r} on the primary"
    effect = "after its promotion, commits do not wait for all that they wait for now" if name == NAMES else ""
    if manager is None:
        remedy = f"-- on {node.name}\n{advice.change(None, {name: value})}"
    elif name in manager.altered:
        remedy = "-- see the finding ALTER SYSTEM"
    elif manager.tool is Tool.PATRONI:
        remedy = f"-- remove {name} from each node's patroni.yml, and check that Patroni runs on {node.name}"
    else:
        remedy = "-- check that the operator has reconciled this instance"
    return Finding(f"node-setting/{node.name}/{name}", severity, cause, remedy, effect, subject=f"node {node.name}")


def _leftovers(facts: Facts, manager: Manager, us: str, awaited: Sequence[str]) -> Iterator[Finding]:
    """Report the nodes on which ALTER SYSTEM has set a value that hides the manager's value.

    In the remedy, the manager gets synchronous_standby_names first, so that commits wait throughout.
    """
    for node in facts.nodes:
        if not (names := sorted(node.altered.intersection(SETTINGS))):
            continue
        cause = f"{', '.join(names)} on {node.name} hides the value of {manager.tool} there"
        steps = [f"-- on {node.name}; keep a value that you need in the configuration of {manager.tool}"]
        effect = ""
        if NAMES in names:
            effect = "a fail-over can fail, or commits stop waiting after it"
            if not node.in_recovery and our_ack_is_required(facts.settings[NAMES], us):
                unaltered = replace(facts, manager=replace(manager, altered=frozenset()))
                steps = [names_remedy(unaltered, awaited, us), f"-- then on {node.name}"]
        severity = Severity.CRITICAL if NAMES in names else Severity.WARNING
        yield Finding(
            f"alter-system/{node.name}",
            severity,
            cause,
            "\n".join([*steps, advice.reset(names)]),
            effect,
            subject="ALTER SYSTEM",
        )


def _members_awaited(facts: Facts, manager: Manager, us: str, remedy: str) -> Iterator[Finding]:
    """Check that commits wait for the right members of the cluster, once they wait for Threefold.

    With Patroni they must wait for no member, and with CloudNativePG for one.
    """
    names = facts.settings[NAMES]
    if not our_ack_is_required(names, us):
        return
    others = [name for name in dict.fromkeys(listed_standbys(names)) if not is_ours(name, us)]
    if manager.tool is Tool.CLOUDNATIVEPG:
        has_replica = any(advice.is_instance(manager, name) for name in manager.replicas)
        if has_replica and not any(advice.is_instance(manager, name) for name in others):
            cause = "commits wait for no replica"
            effect = "the operator can promote one that lacks confirmed commits"
            yield Finding("no-replica-awaited", Severity.WARNING, cause, remedy, effect, subject="fail-over")
    elif doubtful := [name for name in others if name not in manager.receivers]:
        members = [name for name in doubtful if any(node.manager and node.member == name for node in facts.nodes)]
        when = "once it leads" if members else "if it is a member of the cluster and leads"
        cause = f"every commit also waits for {', '.join(members or doubtful)}"
        effect = f"commits hang {when}"
        yield Finding(
            "member-awaited",
            Severity.CRITICAL if members else Severity.WARNING,
            cause,
            remedy,
            effect,
            subject="fail-over",
        )


def _slot(facts: Facts, manager: Manager) -> Iterator[Finding]:
    """Check that the manager keeps our replication slot on the replicas, so that a promotion needs no snapshot."""
    lacking = [node.name for node in facts.replica_nodes if facts.slot not in node.slots]
    remedy = advice.keep_slot(manager, facts.slot)
    if facts.slot_is_shared:
        yield Finding("slot-on-replicas", Severity.OK, f"{facts.slot} is also on the replicas", subject=SLOT)
    elif manager.tool is Tool.CLOUDNATIVEPG:
        if lacking and facts.slot in facts.slots:
            cause = f"{facts.slot} is not on {', '.join(lacking)} yet"
            effect = "a promotion can need a new snapshot"
            yield Finding("slot-on-replicas", Severity.WARNING, cause, remedy, effect, subject=SLOT)
    else:
        fact = f"{facts.slot} is not on {', '.join(lacking)}" if lacking else f"no replica shows {facts.slot}"
        cause = f"{fact}"
        effect = "unless it is a permanent slot, Patroni drops it, and a new snapshot can be needed"
        yield Finding("slot-on-replicas", Severity.WARNING, cause, remedy, effect, subject=SLOT)


def _hook(manager: Manager) -> Iterator[Finding]:
    """Remind a user of Patroni to set `threefold catch-up` as the pre_promote hook, which SQL does not show."""
    if manager.tool is Tool.PATRONI:
        cause = (
            f"unknown whether Patroni runs `{advice.HOOK}`, which replaces synchronous_mode. Without it, a promoted "
            "replica can lack confirmed commits. A switchover with it ends this warning"
        )
        yield Finding("pre-promote", Severity.WARNING, cause, advice.add_hook(), subject=_PRE_PROMOTE)
