"""Checks what a phone shows before its user scrolls."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from playwright.async_api import Locator, Page, expect


@asynccontextmanager
async def on_a_phone(page: Page) -> AsyncIterator[None]:
    """Gives the page 360 by 640 pixels: a small phone, without the bars of its browser."""
    before = page.viewport_size
    assert before is not None
    await page.set_viewport_size({"width": 360, "height": 640})
    yield
    await page.set_viewport_size(before)


async def check_first_screen(*elements: Locator) -> None:
    """Checks that the first match of each locator is completely on a phone's first screen."""
    page = elements[0].page
    async with on_a_phone(page):
        await page.evaluate("scrollTo(0, 0)")
        for each in elements:
            await expect(each.first).to_be_in_viewport(ratio=0.99)
