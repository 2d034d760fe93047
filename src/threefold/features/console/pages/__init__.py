"""The pages. Each module whose name ends in ``_page`` has `ROUTES`, which console_app.py lists."""
