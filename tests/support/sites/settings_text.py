"""A valid threefold.toml."""

from __future__ import annotations

from pathlib import Path

from threefold.settings.sections.sections import Settings, load

GOOD = """
[system]
name = "crm"
dsn = "host=db.example user=threefold dbname=postgres"
{system}
[keys]
master = "file:keys/master.key"
{stores}
"""
STORE = """
[[store]]
name = "{name}"
url = "s3://bucket-{name}/threefold"
provider = "{provider}"
"""


def store_sections(providers: tuple[str, ...] = ("a", "b", "c")) -> str:
    return "".join(STORE.format(name=f"S{n}", provider=p) for n, p in enumerate(providers, 1))


def write_settings(tmp_path: Path, text: str) -> Path:
    path = tmp_path / "threefold.toml"
    path.write_text(text)
    return path


def load_good(tmp_path: Path, system: str = "", stores: str | None = None) -> Settings:
    return load(
        write_settings(tmp_path, GOOD.format(system=system, stores=store_sections() if stores is None else stores))
    )
