"""The option --metrics-listen of the long-running verbs."""

from __future__ import annotations

from typing import Annotated

import typer

MetricsListen = Annotated[
    str | None,
    typer.Option(
        "--metrics-listen",
        help="Serve /metrics, /livez and /readyz at HOST:PORT, or at HOST with the default port; off disables them. "
        "Default: 127.0.0.1.",
        envvar="THREEFOLD_METRICS_LISTEN",
        metavar="ADDR",
    ),
]
