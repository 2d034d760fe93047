"""Each setting, option, finding and metric has a description, and the reference has the present ones."""

from __future__ import annotations

from datetime import timedelta
from pathlib import Path
from typing import Annotated, Literal

import pytest
import typer
from pydantic import Field
from tools.manual import findings, generated, metrics, renew, settings, tables

from threefold.cli.main import make_app
from threefold.settings.sections.sections import Settings
from threefold.settings.sections.values import Duration, Reference, Section, duration


@pytest.mark.parametrize("name", ["checks.md", "configuration.md", "metrics.md"])
def test_the_generated_text_is_current(name: str) -> None:
    text = (renew.REFERENCE / name).read_text()
    assert renew.BLOCK.search(text)
    assert text == renew.renewed(text), "change the definition in the source, not the page; then run `make reference`"


def test_only_the_generated_text_of_a_page_is_replaced() -> None:
    page = "a\n<!-- `make reference` writes this with pathlib:Path -->{}<!-- end of the generated text -->\nb\n"
    assert renew.renewed(page.format("\nold\n") * 2) == page.format(f"\n\n{Path()}\n\n") * 2


def test_each_section_and_setting_has_a_description() -> None:
    sections = dict(settings.tables_of(Settings))
    assert {"[system]", "[[drill.plan]]", "[crm.mail.oauth]"} <= sections.keys()
    assert [header for header, model in sections.items() if not model.__doc__] == []
    fields = {f"{header} {key}": each for header, model in sections.items() for key, each in model.model_fields.items()}
    assert [name for name, field in fields.items() if not field.description] == []


def test_the_type_and_the_default_of_a_setting_come_from_its_definition() -> None:
    class Example(Section):
        name: str = Field(description="A name.")
        mode: Literal["a", "b"] | None = Field(default=None, description="A mode. Absent: by the name.")
        keys: Annotated[tuple[Reference, ...], "more"] = Field(default=(), description="Keys.")
        every: Duration = Field(default=timedelta(minutes=90), ge=timedelta(seconds=1), description="A pause.")
        retries: int = Field(default=0, ge=0, le=9, description="A count.")

    assert [settings.row(name, field) for name, field in Example.model_fields.items()] == [
        ("`name`", "text", "required", "A name."),
        ("`mode`", "`a`, `b`", "*by the name*", "A mode."),
        ("`keys`", "list of secret", "", "Keys."),
        ("`every`", "duration, from 1s", "90m", "A pause."),
        ("`retries`", "integer, up to 9", "0", "A count."),
    ]


@pytest.mark.parametrize("seconds", [0, 0.1, 30, 90, 5400, 21600, 182 * 86400])
def test_the_settings_accept_a_default_as_it_is_printed(seconds: float) -> None:
    assert duration(tables.duration(seconds)).total_seconds() == seconds


def test_each_command_and_option_has_a_description() -> None:
    commands = dict(generated.each_command("threefold", typer.main.get_command(make_app())))
    assert [name for name, command in commands.items() if not command.help] == []
    options = {f"{name} {each.opts[0]}": each for name, command in commands.items() for each in command.params}
    assert "threefold recover --into" in options
    assert [name for name, option in options.items() if not option.help and not option.hidden] == []


def test_each_kind_of_finding_has_one_check_and_a_description() -> None:
    kinds = [each for check in findings.default_checks() for each in check.kinds.items()]
    assert len(kinds) == len(dict(kinds))
    assert all(described.meaning for _, described in kinds)


def test_each_metric_has_one_definition_and_a_description() -> None:
    defined = metrics.defined_metrics()
    names = [each.name for each in defined]
    assert {"threefold_scrub_age_seconds", "threefold_crm_requests_queued"} <= set(names)
    assert len(names) == len(set(names))
    assert [each.name for each in defined if not each.help] == []
