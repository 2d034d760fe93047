"""Reads a value of ``--store`` that names an SFTP server: its address, its host key, and the login.

The host key comes first, so that no password is typed for a server that a person has not recognised.

`sftp_url` turns the ways in which people write an SFTP address into the one URL of the settings:

| typed | URL |
|---|---|
| ``ann@nas:/volume1/dr``, ``sftp:ann@nas:/volume1/dr`` | ``sftp://ann@nas/volume1/dr`` |
| ``ann@nas:dr``, ``ann@nas:~/dr`` | ``sftp://ann@nas/~/dr`` |
| ``sftp://ann@acme.example@[::1]:23/my dr`` | ``sftp://ann%40acme.example@[::1]:23/my%20dr`` |

No error repeats the address, which may contain a password.
"""

from __future__ import annotations

import asyncio
import os
import re
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Final
from urllib.parse import quote, unquote, urlsplit

from pydantic import ValidationError

from threefold.host.init.dialogue import Dialogue
from threefold.kernel import local_files
from threefold.kernel.errors import BadInput, Unavailable
from threefold.kernel.parsing import text_file
from threefold.kernel.store_kinds import BUCKET_SCHEMES, SFTP, SHOW_HOST_KEYS
from threefold.settings.no_credentials import variables_of
from threefold.settings.sections.alerts_section import REFERENCE_PREFIXES
from threefold.settings.sections.store_section import SECRET_FILES, Store, problem_in
from threefold.storage.stores.address import StoreConfig, location_of
from threefold.storage.stores.connecting.caller import connecting_as
from threefold.storage.stores.connecting.connection_policy import CallerRole
from threefold.storage.stores.sftp.host_keys import fingerprints_of, host_keys

_FORM: Final = "write sftp://USER@HOST/PATH, or with a port sftp://USER@HOST:PORT/PATH"
_SCHEME: Final = re.compile(r"(sftp|ssh|scp):(?P<slashes>//)?", re.IGNORECASE)
_HOST: Final = r"\[[0-9A-Fa-f:.]+\]|[\w.-]+"
_SERVER: Final = re.compile(rf"(?P<host>{_HOST})(?P<colon>:(?P<port>[0-9]+(?=/|$))?)?(?P<path>.*)")
_AS_FOR_SCP: Final = re.compile(
    rf"[^/]+@({_HOST}):|(?!({'|'.join(BUCKET_SCHEMES)}):)({_HOST}):(~|/(?!/))", re.IGNORECASE
)
_USER_AND_PASSWORD: Final = re.compile(r"[^/@\[]*:.*@|[^/\[]*:(?![0-9]*/).*@")  # the second: a user with an @

_PRIVATE_KEY: Final = "PRIVATE KEY-----"


def names_sftp(text: str) -> bool:
    """Decide whether a value of ``--store`` means an SFTP server, and neither a bucket nor a local folder."""
    return bool(_SCHEME.match(text.strip()) or _AS_FOR_SCP.match(text.strip()))


def has_password(text: str) -> bool:
    """Decide whether a password follows the user. It may contain any character, also "?" and "/"."""
    scheme = _SCHEME.match(text)
    return bool(_USER_AND_PASSWORD.match(text, scheme.end() if scheme else 0))


def sftp_url(name: str, address: str) -> str:
    """Return the URL for the ``address`` of the store ``name``. Raises BadInput."""
    scheme = _SCHEME.match(address)
    is_url = bool(scheme and scheme["slashes"])
    rest = address[scheme.end() :] if scheme else address
    user = rest.partition("/")[0].rpartition("@")[0]
    if not user and scheme and re.match(r"/+[^/]+@", rest):
        raise BadInput(f"the address of store {name} needs exactly two slashes before its user", hint=_FORM)
    if not user:
        raise BadInput(f"the address of store {name} has no user", hint=_FORM)

    place = rest.removeprefix(f"{user}@")
    server = _SERVER.fullmatch(place)
    if server is None or ":" in server["path"].partition("/")[0]:
        raise BadInput(f"the address of store {name} has an invalid host", hint=f"{_FORM}; put IPv6 in brackets")
    if not server["colon"] and server["path"][:1] not in {"", "/"}:
        raise BadInput(f"the address of store {name} has an invalid host", hint=_FORM)
    if server["port"] and not is_url:
        raise BadInput(f"in the address of store {name}, the number can be a port or a folder", hint=_FORM)

    path = server["path"]
    if is_url:
        user = unquote(user)
        path = unquote(path)
    port = f":{server['port']}" if server["port"] else ""
    return f"sftp://{quote(user, safe='')}@{server['host'].lower()}{port}/{quote(_below_root(path))}"


def _below_root(path: str) -> str:
    """Return the path without outer slashes. It begins with "~" if it is relative to the user's home folder."""
    parts = [each for each in path.split("/") if each not in {"", "."}]
    is_relative = not path.startswith("/") or path.startswith("/./")  # the second is how Borg writes it
    if is_relative and parts[:1] != ["~"]:
        parts.insert(0, "~")
    return "/".join(parts)


def sftp_store(name: str, text: str, dialogue: Dialogue, *, needs_login: bool = True) -> tuple[Store, dict[str, str]]:
    """Return the store, and the files that it needs in secrets/, by name. Raises BadInput.

    Without ``needs_login``, a store without a key or password is accepted, and the file of its password is empty.
    """
    key_variable, secret_variable = variables_of(name)
    values = _values_in(name, text_file.plain_blanks(text).strip())
    if "host_key" not in values:
        values["host_key"] = _confirmed_host_key(name, values["url"], dialogue)
    host_keys(name, values["host_key"])

    given = {each.key: values.get(each.key, "") for each in SFTP.credentials}
    references = {key: absolute_reference(text) for key, text in given.items() if text.startswith(REFERENCE_PREFIXES)}
    secrets = {} if references.keys() & {"private_key", "password"} else _login(name, values, dialogue)
    if needs_login and secrets.get("password") == "":
        raise BadInput(
            f"store {name} needs a private key or a password",
            hint=f"set {key_variable} to the file of the private key, or {secret_variable} to the password",
        )
    if "private_key" in secrets and "key_passphrase" not in references:
        _require_readable_key(name, values, secrets)
    files = {}
    for key, secret in secrets.items():
        file = f"{name}.{SECRET_FILES[key]}"
        files[file] = secret
        references[key] = local_files.secret_reference(file)
    return _validated(name, values | references), files


def _values_in(name: str, text: str) -> dict[str, str]:
    """Read the keys of [[store]] from the address and its query. No error repeats them."""
    address, _, query = text.partition("?")
    pairs = (each.partition("=") for each in query.split("&"))
    values = {key: unquote(value) for key, _, value in pairs if value}
    secrets = [values[key] for key in ("password", "key_passphrase") if key in values]
    if has_password(text) or not all(each.startswith(REFERENCE_PREFIXES) for each in secrets):
        raise BadInput(
            f"the URL of store {name} contains a password",
            hint=f"leave it out, and type it when asked or set {variables_of(name)[1]}",
        )
    refuse_unknown_keys(name, values, SFTP.query_keys)
    url = sftp_url(name, address)
    location_of(StoreConfig(name, url))
    return {"url": url, "provider": urlsplit(url).hostname or ""} | values


def refuse_unknown_keys(name: str, values: Mapping[str, str], valid: Sequence[str]) -> None:
    """Raise BadInput for an unknown key in a URL's query. Only a word with a value is named: the rest may be secret."""
    for key, value in values.items():
        if key not in valid:
            shown = f": {key}" if value.strip("=") and re.fullmatch(r"[A-Za-z_-]{1,24}", key) else ""
            raise BadInput(f"the URL of store {name} has an unknown key{shown}", hint=f"valid keys: {', '.join(valid)}")


def _confirmed_host_key(name: str, url: str, dialogue: Dialogue) -> str:
    """Show the server's host key, and return it if a person confirms it. Raises BadInput."""
    host_key = _host_key_at(name, url, dialogue)
    fingerprint = host_key.split()[-1]
    if dialogue.interactive:
        answer = dialogue.ask(
            f"{name}: the server identifies itself with the host key\n  {host_key}\n"
            f"To see its real keys, type this on the server:\n  {SHOW_HOST_KEYS}\n"
            "Is it one of them? [y/N, or paste the fingerprint]"
        )
        if answer.lower() in {"y", "yes"} or fingerprint in map(fingerprints_of, [answer, *answer.split()]):
            return host_key
    raise BadInput(
        f"the host key of store {name} is not confirmed: {host_key}",
        hint=f"if the server lists it ({SHOW_HOST_KEYS}), add it to the URL: ?host_key={fingerprint}",
    )


def _host_key_at(name: str, url: str, dialogue: Dialogue) -> str:
    """Ask the server for its host key. Raises BadInput, after which a terminal asks for the address again."""
    from threefold.storage.stores.sftp.admin import fetch_host_key  # noqa: PLC0415 - the SSH library loads slowly

    async def fetch() -> str:
        async with connecting_as(CallerRole.COMMAND, dialogue.say):
            return await fetch_host_key(StoreConfig(name, url))

    try:
        with ThreadPoolExecutor(1) as thread:  # this one may run an event loop
            return thread.submit(asyncio.run, fetch()).result()
    except Unavailable as error:
        raise BadInput(error.message, hint="check its host and port, and that SFTP is switched on there") from None


def _login(name: str, values: dict[str, str], dialogue: Dialogue) -> dict[str, str]:
    """Find the private key with its passphrase, or the password: in the URL, in the environment, or by asking."""
    from threefold.storage.stores.sftp.ssh_login import needs_passphrase  # noqa: PLC0415 - the SSH library loads slowly

    key_variable, secret_variable = variables_of(name)
    key = values.get("private_key") or os.environ.get(key_variable, "")
    secret = os.environ.get(secret_variable, "")
    if key == unquote(urlsplit(values["url"]).username or ""):  # set like the key id of a bucket
        key = ""
    if _PRIVATE_KEY in secret:
        key = key or secret
        secret = ""
    if not key and not secret:
        key = _asked_key(name, dialogue)
    if not key:
        return {"password": (secret or dialogue.ask(f"{name}: password", secret=True)).strip()}

    private_key = _private_key(name, key)
    if "key_passphrase" in values or not needs_passphrase(private_key):
        return {"private_key": private_key}
    passphrase = secret or dialogue.ask(f"{name}: passphrase of that key", secret=True)
    if not passphrase:
        raise BadInput(f"the private key of store {name} needs its passphrase", hint=f"set {secret_variable} to it")
    return {"private_key": private_key, "key_passphrase": passphrase}


def _asked_key(name: str, dialogue: Dialogue) -> str:
    """Ask until the answer is the file of a private key, and return that key; "" for a login by password."""
    while file := dialogue.ask(f"{name}: file with the private key [none: use a password]"):
        try:
            return _private_key(name, file)
        except BadInput as error:
            dialogue.say(f"{error.message}; {error.hint}")
    return ""


def _private_key(name: str, given: str) -> str:
    """Return the text of a key that is given as such or as a file. No error repeats it: it may be a password."""
    if _PRIVATE_KEY in given:
        return given.strip()
    try:
        text = text_file.read_text(Path(given).expanduser())
    except (BadInput, RuntimeError):  # the second: "~" is followed by an unknown user
        hint = "give the path of a file that you may read, such as ~/.ssh/id_ed25519"
        raise BadInput(f"cannot read the private key of store {name}", hint=hint) from None
    if _PRIVATE_KEY not in text:
        hint = "give the file without .pub; export a key of PuTTY in OpenSSH's format"
        raise BadInput(f"{given} is not a private key", hint=hint)
    return text.strip()


def _require_readable_key(name: str, values: dict[str, str], secrets: dict[str, str]) -> None:
    """Raise BadInput for a damaged key or a wrong passphrase, before a folder is made with it."""
    from threefold.storage.stores.sftp.ssh_login import login_of  # noqa: PLC0415 - the SSH library loads slowly

    config = StoreConfig(name, values["url"], host_key=values["host_key"])
    login_of(replace(config, secret_access_key=secrets["private_key"], key_passphrase=secrets.get("key_passphrase")))


def absolute_reference(reference: str) -> str:
    """Make a reference to a file independent of the current folder and user."""
    kind, _, rest = reference.partition(":")
    return f"file:{Path(rest).expanduser().absolute()}" if kind == "file" else reference


def _validated(name: str, values: dict[str, str]) -> Store:
    try:
        return Store.model_validate({"name": name} | values)
    except ValidationError as error:
        raise BadInput(f"invalid store {name}: {problem_in(error)}") from None
