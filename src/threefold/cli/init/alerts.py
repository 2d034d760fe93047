"""Tests the receivers of a new folder, and says what happens when its protection fails."""

from __future__ import annotations

from pathlib import Path
from shlex import quote
from typing import Any

from rich.markup import escape

from threefold.assembly.bootstrap.alerts import send_trial
from threefold.assembly.settings.sections import load
from threefold.cli.init.terminal import wrapped
from threefold.cli.shared.common import execute
from threefold.cli.shared.output import Output
from threefold.kernel.words import exact_duration


def tried_choices(config: Path, output: Output) -> tuple[dict[str, Any], list[str]]:
    """Send a test to each receiver. Returns the facts and the lines for the result; a failure is only reported."""
    settings = load(config)
    limit = settings.system.max_wait
    reasons = execute(send_trial(settings), output) if settings.alerts.webhook or settings.alerts.email else {}
    wait = "Commits wait until the protection is back, however long. `threefold guard --now` ends that."
    if limit is not None:
        wait = (
            f"Commits wait for {exact_duration(limit.total_seconds())}. Then work goes on unprotected, with an alert."
        )
    lines = [escape(wrapped(wait, "on a fault"))]
    for name, why in reasons.items():
        failed = (
            f"{name}: the test failed: {why}. Correct [alerts], then: threefold alerts test -c {quote(str(config))}"
        )
        text = escape(wrapped(failed if why else f"{name}: a test was sent; check that it has arrived", "alerts"))
        lines.append(f"[yellow]{text}[/]" if why else text)
    if settings.alerts.heartbeat:
        lines.append(wrapped("is called while the system is protected", "heartbeat"))
    elif not reasons:
        lines.append(f"[yellow]{escape(wrapped('go nowhere: set a receiver in [alerts]', 'alerts'))}[/]")
    receivers = [{"name": name, "delivered": not why, "reason": why} for name, why in reasons.items()]
    return {"max_wait_seconds": limit.total_seconds() if limit else None, "receivers": receivers}, lines
