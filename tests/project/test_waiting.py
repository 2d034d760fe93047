"""Tests wait for conditions, as tests/support/waiting.py describes, and so do not depend on the machine's speed."""

from __future__ import annotations

import ast
import re
from collections import Counter
from collections.abc import Iterator

import pytest

from tests.support import ROOT

_TESTS = ROOT / "tests"
_MIN_TIMEOUT_S = 60
_SUSPECT = re.compile(r"sleep\(|observe\(|timeout|wait\w*\(|within=|until\(|ended\(|monotonic|time\(\)|perf_counter")
_CLOCK = re.compile(r"\b(monotonic|perf_counter|process_time|thread_time|time)\(\)")
_VIRTUAL = re.compile(r"(pytestmark = .*)?pytest\.mark\.usefixtures\('virtual_time'\)")
# The position of the time-out among the arguments of a function.
_TIMEOUT_AT = {"timeout": 0, "wait_for": 1, "wait": 0, "until": 2, "ended": 0, "wait_for_output": 1, "progress": 1}

# The places that stay, one in each file, and why. A slow machine cannot fail a test at these.
_HARMLESS: dict[str, str] = {
    "support/postgres/managed.py": "the pace of a workload; a dead worker sends no event to wait for",
    "kernel/test_event_loop.py": "a simulated client gives up on names that never get an answer",
    "features/drill/test_run.py": "a drill reports nothing when a poll misses one store",
    "postgres/replication/test_connection.py": "the time-out is the injected fault: it cancels a receive",
    "support/postgres/commit_clients.py": "a simulated client stops, and gives up on a commit that waits",
    "support/undo/history_writer.py": "the interval of a poll; the loop ends by a condition",
    "system/acceptance/http_faults.py": "the workload kills a scrub that takes long; both ends are valid",
    "system/browser/test_outreach.py": "the sender reports nothing when it skips a round in read-only mode",
    "system/patroni/test_advice.py": "the agent reports nothing while it leaves a fail-over to Patroni",
    "system/scenarios/clients.py": "a simulated client gives up on a connection, and tries again",
    "system/scenarios/observer.py": "the observer gives up on stores that are cut off, and asks again",
    "system/scenarios/testbed.py": "clients that do not stop are killed; their ledgers hold either way",
}
# A very slow machine can fail a test at these. The list may only get shorter.
_NEEDS_SPEED: dict[str, str] = {
    "recover/test_faults.py": "the bound is the stores' time-out of 60 s, which no setting can make endless",
    "project/test_bench_relay.py": "throughput in real time is what the benchmarks need from the relay",
    "system/scenarios/test_scenarios.py": "the fault lasts a fixed time; earlier acknowledgements get 1 s to arrive",
}
_REMAINING = Counter([*_HARMLESS, *_NEEDS_SPEED])


def _is_short(node: ast.expr) -> bool:
    return isinstance(node, ast.Constant) and isinstance(node.value, int | float) and 0 < node.value < _MIN_TIMEOUT_S


def _fault_of_call(call: ast.Call) -> str | None:
    name = getattr(call.func, "attr", "") or getattr(call.func, "id", "")
    function = ast.unparse(call.func) if name in {"sleep", "observe", "wait"} else name
    if function in {"asyncio.sleep", "time.sleep", "CLOCK.sleep"} and ast.unparse(call.args[0]) != "0":
        return "fixed sleep"
    if function == "observe" and len(call.args) == 1:
        return "fixed time of observation"
    if name in _TIMEOUT_AT and function != "actions.wait":
        given = call.args[_TIMEOUT_AT[name] :][:1] + [each.value for each in call.keywords if each.arg == "timeout"]
        if any(map(_is_short, given)):
            return "short time-out"
    if name != "stop" and any(each.arg == "within" and _is_short(each.value) for each in call.keywords):
        return "short time-out"
    return None


def _has_upper_bound(check: ast.Assert) -> bool:
    for compare in (each for each in ast.walk(check.test) if isinstance(each, ast.Compare)):
        sides = [compare.left, *compare.comparators]
        for left, operator, right in zip(sides, compare.ops, sides[1:], strict=False):
            smaller = {ast.Lt: left, ast.LtE: left, ast.Gt: right, ast.GtE: right}.get(type(operator))
            text = ast.unparse(smaller) if smaller else ""
            if _CLOCK.search(text) or re.search(r"\b(took|elapsed|durations|medians?|wait|_round_trip)\b", text):
                return True
    return False


def _faults(node: ast.AST) -> Iterator[tuple[int, str]]:
    """Code in virtual time may sleep and measure."""
    marks = getattr(node, "decorator_list", None) or [
        each for each in ast.iter_child_nodes(node) if isinstance(node, ast.Module) and isinstance(each, ast.Assign)
    ]
    if any(_VIRTUAL.match(ast.unparse(each)) for each in marks):
        if "time.monotonic" in ast.unparse(node):
            yield 0, "real clock in virtual time"
        return
    if isinstance(node, ast.Call) and (fault := _fault_of_call(node)):
        yield node.lineno, fault
    if isinstance(node, ast.Assert) and _has_upper_bound(node):
        yield node.lineno, "upper bound on time"
    for child in ast.iter_child_nodes(node):
        yield from _faults(child)


def test_no_new_test_depends_on_time() -> None:
    found = [
        (str(path.relative_to(_TESTS)), *fault)
        for path in sorted(set(_TESTS.rglob("*.py")) - {_TESTS / "support/waiting.py"})
        if _SUSPECT.search(text := path.read_text())
        for fault in _faults(ast.parse(text))
    ]
    counts = Counter(file for file, *_ in found)
    new = [f"{file}:{line}: {fault}" for file, line, fault in found if counts[file] > _REMAINING[file]]
    assert not new, "\n".join(["use a helper of tests/support/waiting.py:", *new])
    assert counts == _REMAINING, "remove the entries of places that are gone"


@pytest.mark.parametrize(
    ("code", "refused"),
    [
        ("time.sleep(1)", True),
        ("asyncio.sleep(0)", False),
        ("asyncio.wait_for(work, 5)", True),
        ("asyncio.wait_for(work, HANG_S)", False),
        ("clients.progress(20, within=30)", True),
        ("assert time.monotonic() - began < 2", True),
        ("assert 2 > took", True),
        ("assert time.monotonic() - began > 2", False),
        ("@pytest.mark.usefixtures('virtual_time')\nasync def test(): await asyncio.sleep(5)", False),
    ],
)
def test_the_rule_recognises_waits(code: str, refused: bool) -> None:
    assert bool(list(_faults(ast.parse(code)))) is refused
