"""Builds the manual's site (`make docs`), its reference (`make reference`) and its pictures (`make screenshots`).

The pages are plain GitHub Markdown. All that the site needs beyond them is derived here, so another generator can
replace Zensical without a change to a page.
"""
