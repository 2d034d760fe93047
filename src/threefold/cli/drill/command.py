"""`threefold drill`: registers its commands."""

from __future__ import annotations

import typer

from threefold.cli.drill import listing as drill_list
from threefold.cli.drill import run as drill_run
from threefold.cli.drill import schedule as drill_schedule
from threefold.cli.drill import verify as drill_verify

app = typer.Typer(no_args_is_help=True)
app.command("run")(drill_run.run)
app.command("schedule")(drill_schedule.schedule)
app.command("list")(drill_list.list_reports)
app.command("verify")(drill_verify.verify)
app.command("public-key")(drill_verify.public_key)
