"""The pages of the plan and the incidents, and the server for the plan's link."""

from typing import Final

PLAN_ENTRANCE: Final = "/open"  # the path of the page that asks for the link; no secret looks like this
