"""Builds the manual as a site (`make docs`), and takes its pictures (`make screenshots`).

The pages are plain GitHub Markdown. All that the site needs beyond them is derived here, so another generator can
replace Zensical without a change to a page.
"""
