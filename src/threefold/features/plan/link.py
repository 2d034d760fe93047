"""The secret of the link to the pages. It is in the stores, so it is the same for every process and machine.

link-{number}    the secret; only the highest number is valid
"""

from __future__ import annotations

import json
import re
import secrets
from collections.abc import Iterable
from typing import Final

from threefold.kernel.crypto.passphrases import ALPHABET, GROUP_CHARACTERS
from threefold.storage.quorum.documents import StoredDocuments

_GROUPS: Final = 5  # 123 bits
_NAME: Final = re.compile(r"link-(\d{6})")


class StoredLink:
    """Keeps the secret of the link to the plan's pages in the stores.

    ``secret`` is None until one was read or created.
    """

    def __init__(self, documents: StoredDocuments) -> None:
        self.secret: str | None = None
        self._documents = documents
        self._number = 0

    async def load(self, names: Iterable[str]) -> None:
        """Read the newest secret among ``names``. A known secret is never replaced by an older one."""
        number = _highest(names)
        if number > self._number and (body := await self._documents.read(_name(number))) is not None:
            self._take(number, body)

    async def ensure(self, names: Iterable[str]) -> str:
        """The secret. The first one is created if two stores have none. Raises Unavailable."""
        await self.load(names)
        if self.secret is None:
            await self.load(await self._documents.names())
        return self.secret or await self._create(1)

    async def replace(self) -> str:
        """Create a secret that replaces all earlier ones. Raises Unavailable."""
        names = await self._documents.names()
        secret = await self._create(_highest(names) + 1)
        await self._documents.remove(*filter(_NAME.fullmatch, names))
        return secret

    async def _create(self, number: int) -> str:
        groups = ("".join(secrets.choice(ALPHABET) for _ in range(GROUP_CHARACTERS)) for _ in range(_GROUPS))
        body = json.dumps({"secret": "-".join(groups)}).encode()
        return self._take(number, await self._documents.put(_name(number), body))

    def _take(self, number: int, body: bytes) -> str:
        if self.secret is None or number > self._number:
            self._number, self.secret = number, str(json.loads(body)["secret"])
        return self.secret


def _name(number: int) -> str:
    return f"link-{number:06d}"


def _highest(names: Iterable[str]) -> int:
    return max((int(match[1]) for name in names if (match := _NAME.fullmatch(name))), default=0)
