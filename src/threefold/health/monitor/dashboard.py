"""Builds the Grafana dashboard. Current values are instant queries, so that a stale one is never shown."""

from __future__ import annotations

from typing import Any, Final

Panel = dict[str, Any]

_WIDTH: Final = 24
_DATA_SOURCE: Final = {"type": "prometheus", "uid": "${datasource}"}
_OF_SYSTEM: Final = '{system=~"$system"}'
_NEVER_S: Final = 10**10  # replaces an infinite age
_RANGE_STEPS: Final = 1440  # Grafana divides the time range by this to get $__interval


def dashboard() -> dict[str, Any]:
    rows = {
        "Protection": _protection(),
        "Stores": _stores(),
        "Files": _files(),
        "Recovery": _recovery(),
        "Managed PostgreSQL": _source(),
        "CRM": _crm(),
        "Processes": _processes(),
    }
    system = {
        "name": "system",
        "label": "System",
        "type": "query",
        "datasource": _DATA_SOURCE,
        "query": "label_values(threefold_protected, system)",
        "refresh": 2,
        "sort": 1,
        "multi": True,
        "includeAll": True,
        "allValue": ".*",
        "current": {"text": "All", "value": "$__all"},
    }
    source = {"name": "datasource", "label": "Data source", "type": "datasource", "query": "prometheus"}
    return {
        "uid": "threefold",
        "title": "Threefold",
        "tags": ["threefold", "postgresql"],
        "schemaVersion": 39,
        "refresh": "30s",
        "time": {"from": "now-6h", "to": "now"},
        "graphTooltip": 1,
        "templating": {"list": [source, system]},
        "panels": _lay_out(rows),
    }


def _protection() -> list[Panel]:
    states = {"unknown": "orange", "protected": "green", "degraded": "yellow", "unprotected": "red"}
    known = " or ".join(
        f'{code} * (threefold_protection_state{{system=~"$system", state="{state}"}} == 1)'
        for code, state in enumerate(states)
    )
    # The copy of a managed PostgreSQL can be protected while it does not follow its source.
    following = f"threefold_source_up{_OF_SYSTEM} == 1"
    not_following = f"{_unknown('source_up', 1)} unless on (system) {following}"
    # So can a database whose files are not stored.
    not_following += f" or {_max('files_agent_up', 'system, standby')} == 0"
    measured = f"max by (system) ({known})"
    worst = f"{measured} == 3 or {measured} unless on (system) ({not_following}) or {_unknown('protected', 0)}"
    unprotected = _time_without(f"0 < {measured} < 3 unless on (system) ({not_following})")
    return [
        _state("Protection", worst, dict(enumerate(states.items()))),
        _stat("Time unprotected or unknown", unprotected, "s") | {"maxDataPoints": _RANGE_STEPS},
        _yes_no("Standby ready", "standby_ready", "system, site"),  # the active site's agent is always ready
        _yes_no("Mass changes watched", "watcher_up"),
        _graph("Wait of a save, 99th percentile", _quantile("commit_wait"), "s"),
        _graph("Oldest change not on two stores", _max("unsettled_age_seconds"), "s"),
        _graph("WAL kept by the slot", _max("slot_retained_bytes"), "bytes"),
    ]


def _stores() -> list[Panel]:
    by = "system, store"
    return [
        _yes_no("Store counts for saves", "store_up", by) | {"gridPos": {"w": 8, "h": 7}},
        _graph("Store behind", _max("store_behind_bytes", by), "bytes", by),
        _graph("Write latency, 99th percentile", _quantile("store_write", by), "s", by),
        _graph("Failed requests", _rate("store_errors_total", by), "reqps", by),
        _graph("Free space of own stores", "threefold_storage_free_bytes", "bytes", "instance"),
        _graph(
            "Requests to own stores", "rate(threefold_storage_requests_total[$__rate_interval])", "reqps", "instance"
        ),
    ]


def _files() -> list[Panel]:
    by = "system, set"
    return [
        _yes_no("Files without loss", "files_protected", by) | {"gridPos": {"w": 8, "h": 7}},
        _graph("RPO of the files", _max("files_rpo_seconds", by), "s", by),
        _graph("Files not stored yet", _max("files_pending_bytes", by), "bytes", by),
    ]


def _recovery() -> list[Panel]:
    oldest = f"1000 * {_max('oldest_recoverable_timestamp_seconds')} or {_unknown('protected', -1)}"
    return [
        *map(_age, ("snapshot", "scrub", "drill")),
        _state("Oldest recoverable moment", oldest, {-1: ("unknown", "orange")}, unit="dateTimeAsIso"),
    ]


def _source() -> list[Panel]:
    return [
        _yes_no("Copy follows the source", "source_up") | {"gridPos": {"w": 8, "h": 7}},
        _graph("Lag of the copy", _max("source_lag_seconds"), "s"),
        _graph("WAL kept at the source", _max("source_slot_retained_bytes"), "bytes"),
    ]


def _crm() -> list[Panel]:
    return [
        _graph("Request latency, 99th percentile", _quantile("crm_request", "instance"), "s", "instance"),
        _graph("Requests", _rate("crm_request_seconds_count", "status"), "reqps", "status"),
        _graph("Requests that wait for a connection", _max("crm_requests_queued", "instance"), "short", "instance"),
    ]


def _processes() -> list[Panel]:
    job = '{job="threefold"}'
    up = _state("Processes", f"up{job}", {0: ("down", "red"), 1: ("up", "green")}, "instance")
    return [
        up | {"gridPos": {"w": 8, "h": 7}},
        _graph("Memory", f"process_resident_memory_bytes{job}", "bytes", "instance"),
        _graph("Processor", f"rate(process_cpu_seconds_total{job}[$__rate_interval])", "percentunit", "instance"),
    ]


# --- queries ---


def _max(metric: str, by: str = "system") -> str:
    return f"max by ({by}) (threefold_{metric}{_OF_SYSTEM})"


def _rate(metric: str, by: str) -> str:
    return f"sum by ({by}) (rate(threefold_{metric}{_OF_SYSTEM}[$__rate_interval]))"


def _quantile(metric: str, by: str = "system") -> str:
    return f"histogram_quantile(0.99, {_rate(f'{metric}_seconds_bucket', f'{by}, le')})"


def _unknown(metric: str, code: int, by: str = "system") -> str:
    """Build a PromQL query that gives ``code`` for each series that the dashboard's time range contains.

    A series that has ended thus stays visible.
    """
    return f"{code} * group by ({by}) (last_over_time(threefold_{metric}{_OF_SYSTEM}[$__range]))"


def _time_without(good: str) -> str:
    """The seconds of the time range in which the query ``good`` has no result for a system.

    A dead process counts nothing, so this is sampled. The processes' own counters add the faults between two samples.
    """
    steps = "[$__range:$__interval]"
    good_steps = f"count_over_time(({good}){steps}) or {_unknown('protected', 0)}"
    sampled = f"$__range_s * (1 - ({good_steps}) / scalar(count_over_time(vector(1){steps})))"
    counted = f"min by (system) (increase(threefold_unprotected_seconds_total{_OF_SYSTEM}[$__range]))"
    return f'max by (system) (label_replace({counted}, "from", "counter", "", "") or {sampled})'


# --- panels ---


def _panel(kind: str, title: str, query: str, by: str, field: dict[str, Any]) -> Panel:
    legend = " ".join("{{" + label + "}}" for label in by.split(", "))
    instant = kind == "stat"
    return {
        "type": kind,
        "title": title,
        "datasource": _DATA_SOURCE,
        "gridPos": {"w": 6, "h": 5} if instant else {"w": 8, "h": 7},
        "targets": [{"refId": "A", "expr": query, "legendFormat": legend, "instant": instant, "range": not instant}],
        "fieldConfig": {"defaults": {"noValue": "unknown", **field}, "overrides": []},
    }


def _graph(title: str, query: str, unit: str, by: str = "system") -> Panel:
    return _panel("timeseries", title, query, by, {"unit": unit, "min": 0})


def _stat(title: str, query: str, unit: str, by: str = "system", **field: Any) -> Panel:
    neutral = {"mode": "fixed", "fixedColor": "text"}  # Grafana's default is green
    options = {"reduceOptions": {"calcs": ["last"]}, "textMode": "value_and_name", "graphMode": "none"}
    return _panel("stat", title, query, by, {"unit": unit, "color": neutral, **field}) | {"options": options}


def _state(title: str, query: str, names: dict[int, tuple[str, str]], by: str = "system", unit: str = "none") -> Panel:
    options = {str(code): {"text": text, "color": color} for code, (text, color) in names.items()}
    return _stat(title, query, unit, by, mappings=[{"type": "value", "options": options}])


def _yes_no(title: str, metric: str, by: str = "system") -> Panel:
    query = f"min by ({by}) (threefold_{metric}{_OF_SYSTEM}) or {_unknown(metric, -1, by)}"
    return _state(title, query, {-1: ("unknown", "orange"), 0: ("no", "red"), 1: ("yes", "green")}, by)


def _age(task: str) -> Panel:
    age = f"clamp_max(min by (system) (threefold_{task}_age_seconds{_OF_SYSTEM}), {_NEVER_S})"
    names = {-1: ("unknown", "orange"), _NEVER_S: ("never", "red")}
    return _state(f"Age of the newest {task}", f"{age} or {_unknown('protected', -1)}", names, unit="s")


def _lay_out(rows: dict[str, list[Panel]]) -> list[Panel]:
    placed: list[Panel] = []
    x = y = 0
    for title, panels in rows.items():
        heading: Panel = {"type": "row", "title": title, "collapsed": False, "gridPos": {"w": _WIDTH, "h": 1}}
        for panel in (heading, *panels):
            if x + panel["gridPos"]["w"] > _WIDTH:
                x = 0
                y = y + placed[-1]["gridPos"]["h"]
            placed.append(panel | {"id": len(placed) + 1, "gridPos": panel["gridPos"] | {"x": x, "y": y}})
            x += panel["gridPos"]["w"]
    return placed
