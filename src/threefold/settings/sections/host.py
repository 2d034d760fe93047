"""The settings of a command that serves all systems of a host. They have no file, so they are in the environment."""

from __future__ import annotations

from pydantic import ValidationError
from pydantic_settings import BaseSettings, SettingsConfigDict

from threefold.kernel.errors import BadInput
from threefold.settings.sections.web_sections import ConsoleSection


class _Host(BaseSettings):
    model_config = SettingsConfigDict(extra="ignore", env_prefix="THREEFOLD_", env_nested_delimiter="__")

    console: ConsoleSection = ConsoleSection()


def load_host_console() -> ConsoleSection:
    """Read the host's [console] settings from the THREEFOLD_ variables. Raises BadInput."""
    try:
        return _Host().console
    except ValidationError as error:
        problem = error.errors(include_url=False, include_input=False)[0]
        variable = "THREEFOLD_" + "__".join(map(str, problem["loc"])).upper()
        message = problem["msg"].removeprefix("Value error, ")
        raise BadInput(
            f"invalid {variable}: {message[:1].lower()}{message[1:]}",
            hint="see [console] in docs/reference/configuration.md",
        ) from None
