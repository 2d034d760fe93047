"""The migrations of an application's releases, for a managed source."""

from __future__ import annotations

import re
from pathlib import Path

RELEASES = re.split(r"(?m)^(?=-- )", Path(__file__).with_name("migrations.sql").read_text())[2:]
