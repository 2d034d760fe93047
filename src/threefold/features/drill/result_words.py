"""The estimate and the result of a drill in plain text. `threefold drill run` and the pages show these words. Pure."""

from __future__ import annotations

from threefold.features.drill.costs import comparison
from threefold.features.drill.drill_result import DrillResult, DrillStep, Estimate
from threefold.features.drill.reports.report_words import money
from threefold.kernel.output.words import duration, plural, size


def needs(estimate: Estimate) -> str:
    return (
        f"The drill needs about {duration(estimate.seconds or 0)}, {size(estimate.disk_bytes)} of disk "
        f"({size(estimate.free_bytes)} are free), and {money(estimate.money, estimate.currency)} for reading "
        f"at most {size(estimate.download_bytes)} from the stores."
    )


def verdict(result: DrillResult) -> str:
    deviations = len(result.deviations) if result.outcome == "passed" else 0
    reservation = f", with {plural(deviations, 'deviation')}" if deviations else ""
    return f"The drill {result.outcome}{reservation}."


def step_verdict(result: DrillResult, step: DrillStep) -> str:
    only_role = step.name == "application" and step.outcome == "skipped" and any(c.passed for c in result.application)
    return "only as a role" if only_role else step.verdict


def objective_rows(result: DrillResult) -> list[tuple[str, str]]:
    """Return the title and the text for the recovery time and for the lost changes."""
    return [(each.name, f"{each.result} (objective: {each.target})") for each in result.objectives]


def summary(result: DrillResult) -> list[tuple[str, str]]:
    """Titles and texts. A text without a title continues the one before it."""
    rows = objective_rows(result)
    rows += [("Estimate", comparison(result.timing))] if result.timing and result.timing.measured else []
    rows += [("Started from", result.scope.from_stores)] if result.scope.from_stores else []
    rows += [("Files", f"{files.name}: {files.summary}") for files in result.files.sets]
    rows += [row for row in (("Command", result.criteria.command), ("Test instance", result.criteria.url)) if row[1]]
    if (cost := result.cost) is not None:
        requests = plural(sum(each.requests for each in cost.stores), "request")
        read = size(sum(each.bytes_read for each in cost.stores))
        rows.append(("Cost", f"{money(cost.money, cost.currency)}: {requests}, {read} read"))
    rows.append(("Deviations", _deviation_count(result)))
    if result.outcome == "passed":
        rows += [("", f"- {each.text}") for each in result.deviations]
        rows += [("Limits", f"{text} The report lists the others.") for text in result.not_checked[:1]]
    return rows


def _deviation_count(result: DrillResult) -> str:
    """Say how many deviations there are, and who has to resolve them. Only a passed drill lists them below that."""
    if not result.deviations:
        return "none"
    first = result.deviations[0]
    where = "" if result.outcome == "passed" else "; see the report"
    return f"{len(result.deviations)}, for {first.owner}, by {first.due}{where}"
