"""Says what `threefold init` has found out about the chosen stores: their tests, the delay and the price."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator, Mapping, Sequence
from typing import Any
from urllib.parse import urlsplit

from threefold.features.cost.stores_outlook import StoresOutlook
from threefold.health.checks.site_stores import site_finding
from threefold.health.checks.survival_notice import worth_saying
from threefold.health.requirements.activity import DAY_S, Activity
from threefold.host.init.for_database.store_trial import StoreTrial, Trial
from threefold.kernel import local_files
from threefold.kernel.errors import BadInput
from threefold.kernel.output.words import milliseconds, plural, sentence, together
from threefold.protect.reports.survival import Survival
from threefold.settings.price_table import prices_of
from threefold.settings.sections.sections import Settings
from threefold.storage.stores.sftp.sftp_failures import CHANGED_HOST_KEY
from threefold.storage.traffic.prices import OWN


def verdict(tested: StoreTrial) -> str:
    """Return the line below the address of a store that has passed."""
    return "passes all tests" + (f"; a write takes {milliseconds(tested.write_s)}" if tested.write_s else "")


def require_passed(trial: Trial, alternatives: Mapping[str, str]) -> None:
    """Raise BadInput for the first store that has failed. ``alternatives`` has further hints, by the stores' names."""
    for name in trial.failed:
        tested = trial.stores[name]
        hint = "\n".join(filter(None, (tested.hint, alternatives.get(name))))
        raise BadInput(f"{name} has not passed its test, so no folder was made: {tested.problem}", hint=hint)


def outlook_lines(trial: Trial, outlook: StoresOutlook) -> Iterator[tuple[str, str]]:
    """Yield the delay, the price and what that assumes, each with its label."""
    if outlook.delay_s is None:
        yield "a save", "will take longer, by an unknown time: fewer than two stores work"
    else:
        yield "a save", f"will take about {milliseconds(outlook.delay_s)} longer"
    total = outlook.bill.total
    amount = f"about {total:,.0f}" if total >= 1 else "under 1"
    yield "a year", f"will cost {amount} {outlook.currency} at {_rate(trial.activity)}"
    if servers := [name for name, each in outlook.plan.items() if each.provider.machine]:
        rent = f"{outlook.plan[servers[0]].provider.machine:g} {outlook.currency} a month"
        each = " each" if len(servers) > 1 else ""
        yield "", f"assumed for {together(servers)}: {rent}{each}, and free requests"


def provider_lines(settings: Settings, outlook: StoresOutlook) -> Iterator[tuple[str, str]]:
    """Name the providers of buckets that the price table lacks. A bare private address is an own server."""
    unknown = []
    for store in settings.store:
        priced = outlook.plan[store.name].provider
        is_own = not store.kind.is_bucket or store.provider.lower().partition("-")[0] == OWN
        is_named = store.provider != urlsplit(store.endpoint or "").hostname
        if priced.key == OWN and not is_own and (is_named or priced.is_guessed):
            unknown.append(f'"{store.provider}" ({store.name})')
    if unknown:
        yield "", f"no prices for provider {together(unknown)}; known: {', '.join(prices_of(settings).providers)}"


def _rate(activity: Activity) -> str:
    """Describe the rate of commits, and how it is known."""
    rate = activity.commits_s
    if rate < 0.1:
        text = f"{plural(round(rate * DAY_S), 'save')} a day"
    else:
        rounded = round(rate, 1 if rate < 10 else 0)
        text = f"{rounded:,g} {'save' if rounded == 1 else 'saves'} a second"
    bases = {
        "statistics": f"over {plural(round(activity.period_s / DAY_S), 'day')}",
        "sample": f"over {activity.period_s:.0f} s",
        "assumed": "assumed",
    }
    return f"{text} ({bases[activity.basis]})"


def store_warnings(settings: Settings, trial: Trial, outlook: StoresOutlook, made: Sequence[str]) -> Iterator[str]:
    """Yield the failed tests, the better choices, and what the stores at the site do not survive.

    ``made`` names the folders that `init` has written.
    """
    for name in trial.failed:
        tested = trial.stores[name]
        hint = f" Hint: {tested.hint}." if tested.hint else ""
        problem = re.sub(rf"^(store )?{name} ", "it ", tested.problem)
        if CHANGED_HOST_KEY in problem:  # nothing has changed, and nothing runs yet
            problem = problem.replace(CHANGED_HOST_KEY, "has another host key than the given one")
            hint = f" Hint: only if the server itself shows this key, write it as host_key of {name}."
        yield f"{name} has not passed its test: {problem}.{hint}"
    if outlook.advice:
        again = f"To choose again before the first `up`, delete {together(made)}, and repeat `init`."
        yield " ".join([*outlook.advice, again])
    if finding := site_finding(settings):
        parts = (finding.cause, finding.consequence, finding.remedy) if finding.is_fault else (finding.text,)
        yield " ".join(map(sentence, parts))


def correction_steps(settings: Settings, trial: Trial) -> Iterator[str]:
    """Yield what to do before `threefold up`, if a store has not passed."""
    if trial.failed:
        yield f"First: correct {together(trial.failed)} in threefold.toml or secrets/. `up` tests again."
    config = shlex.quote(str(settings.folder / local_files.SETTINGS))
    if servers := [store.name for store in settings.store if store.kind.needs_marker and store.name in trial.failed]:
        yield "Then:  mark each new SFTP folder, or it counts as an unmounted disk:"
        yield from (f"       threefold store repair {name} --declare-empty -c {config}" for name in servers)


def store_facts(trial: Trial, outlook: StoresOutlook) -> dict[str, Any]:
    """Return the same for --json."""
    tests = [
        {
            "name": name,
            "passed": not each.problem,
            "problem": each.problem,
            "hint": each.hint,
            "write_ms": _in_ms(each.write_s),
            "at_site": outlook.plan[name].at_site,
            "yearly_cost": round(outlook.bill.stores[name].total, 2),
            "price_assumed": outlook.plan[name].provider.key == OWN,
        }
        for name, each in trial.stores.items()
    ]
    return {
        "stores_passed": not trial.failed,
        "store_tests": tests,
        "commit_delay_ms": _in_ms(outlook.delay_s),
        "commits_per_second": round(trial.activity.commits_s, 4),
        "commits_basis": trial.activity.basis,
        "yearly_cost": round(outlook.bill.total, 2),
        "currency": outlook.currency,
        "advice": outlook.advice,
    }


def _in_ms(seconds: float | None) -> float | None:
    return None if seconds is None else round(seconds * 1000, 1)


def attack_warnings(settings: Settings, survival: Survival | None, trial: Trial) -> Iterator[str]:
    """Name a wrong clock, and what an attacker could delete. After a store's failed test, `up` does that instead."""
    for finding in trial.clocks:
        yield f"{sentence(finding.text)} {sentence(finding.remedy)}"
    survival = worth_saying(settings, survival)
    if survival is None or trial.failed:
        return
    if not survival.survives:
        yield f"{survival.text} {sentence(survival.finding().remedy)}"
    if any(each.keeps for each in trial.keeping):  # the person has prepared the stores, and wants to know what is left
        for each in trial.keeping:
            if each.answered and each.why:
                yield " ".join(map(sentence, filter(None, (f"{each.store} {each.why}", each.hint))))
