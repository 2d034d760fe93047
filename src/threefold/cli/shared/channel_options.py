"""The options of `init` and `alerts set` that choose where alerts go, as the channels describe them."""

from inspect import Parameter
from typing import Annotated, Any

import typer

from threefold.cli.shared.options import Options
from threefold.health.alerts.channel_kinds import CHANNEL_KEYS


def with_channel_options(
    parameters: list[Parameter], *, before: str, of_init: bool, panel: str | None = None
) -> list[Parameter]:
    """Return a command's options, with those of all channels before the one named ``before``."""
    added = []
    for key in CHANNEL_KEYS.values():
        if option := key.option:
            text = option.init_help if of_init and option.init_help else option.help
            value_type = list[str] | None if option.repeats else str | None
            annotation = Annotated[value_type, typer.Option(help=text, metavar=option.metavar, rich_help_panel=panel)]  # type: ignore[valid-type]
            name = key.parameter(of_init=of_init)
            added.append(Parameter(name, Parameter.KEYWORD_ONLY, default=None, annotation=annotation))
    place = [each.name for each in parameters].index(before)
    return [*parameters[:place], *added, *parameters[place:]]


def channel_values(given: Options, *, of_init: bool) -> dict[str, Any]:
    """Return the values of those options that were given, by their keys in [alerts]."""
    keys = (key for key in CHANNEL_KEYS.values() if key.option)
    return {key.name: value for key in keys if (value := getattr(given, key.parameter(of_init=of_init), None))}
