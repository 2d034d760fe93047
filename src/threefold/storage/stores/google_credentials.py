"""Explains why the client library has refused Google's credentials. Its own error can quote a key, so it is not shown.

The library reads a service account's key, and the login of `gcloud` (`ApplicationDefaultCredentials` in object_store's
gcp/credential.rs). It refuses all other types, such as the ``external_account`` of workload identity federation.
"""

from __future__ import annotations

import json
import os
import re
from pathlib import Path
from typing import Final

from threefold.kernel.errors import BadInput
from threefold.storage.stores.address import StoreConfig

_KEY_TYPES: Final[tuple[str, ...]] = ("service_account",)
_DEFAULT_TYPES: Final[tuple[str, ...]] = ("service_account", "authorized_user")
_VARIABLE: Final = "GOOGLE_APPLICATION_CREDENTIALS"
_GCLOUD_FILE: Final = ".config/gcloud/application_default_credentials.json"
_HINT: Final = (
    "use a service account's key, or on Google Cloud the machine's own service account; "
    "workload identity federation is not supported (docs/howto/stores/google.md)"
)


def unusable_google_credentials(config: StoreConfig) -> BadInput | None:
    """Return an error that explains the first Google credentials that the client library cannot use.

    Returns None if the credentials are not the reason why the library has refused the store's settings.
    """
    if config.secret_access_key is not None:
        problem = _problem(config.secret_access_key, _KEY_TYPES)
        return _error(config, f"secret_access_key {problem}") if problem else None
    for source, path, types in _files():
        try:
            problem = _problem(path.read_text(errors="replace"), types)
        except OSError as error:
            return _error(config, f"cannot read {source}: {error.strerror}", "correct the path, or the file's rights")
        if problem:
            return _error(config, f"{source} {problem}")
    return None


def _files() -> list[tuple[str, Path, tuple[str, ...]]]:
    """Return the credential files that the client library reads, each as description, path and accepted types."""
    variables = {"GOOGLE_SERVICE_ACCOUNT": _KEY_TYPES, "GOOGLE_SERVICE_ACCOUNT_PATH": _KEY_TYPES}
    named = {name: types for name, types in (variables | {_VARIABLE: _DEFAULT_TYPES}).items() if os.environ.get(name)}
    files = [(f"the file in {name}", Path(os.environ[name]), types) for name, types in named.items()]
    gcloud = Path(os.environ.get("HOME", "/"), _GCLOUD_FILE)
    if _VARIABLE not in named and os.path.exists(gcloud):  # noqa: PTH110 - it raises nothing
        files.append((str(gcloud), gcloud, _DEFAULT_TYPES))
    return files


def _problem(text: str, types: tuple[str, ...]) -> str:
    """Return why the JSON ``text`` is not a Google credential of one of ``types``, or "" if it is one."""
    try:
        kind = json.loads(text).get("type", types[0])
    except (ValueError, AttributeError):
        return "is not the JSON of a key"
    if kind in types:
        return ""
    shown = f"the type {kind}" if re.fullmatch(r"[a-z_]{1,40}", str(kind)) else "an unknown type"
    return f"has {shown}, but the client library reads only {' and '.join(types)}"


def _error(config: StoreConfig, problem: str, hint: str = _HINT) -> BadInput:
    """Build the error that reports ``problem`` with the credentials of a store."""
    return BadInput(f"invalid credentials for store {config.name}: {problem}", hint=hint)
