"""`threefold drill`: registers its commands."""

from __future__ import annotations

import typer

from threefold.cli import drill_list, drill_run, drill_schedule, drill_verify

app = typer.Typer(no_args_is_help=True)
app.command("run")(drill_run.run)
app.command("schedule")(drill_schedule.schedule)
app.command("list")(drill_list.list_reports)
app.command("verify")(drill_verify.verify)
app.command("public-key")(drill_verify.public_key)
