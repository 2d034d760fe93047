"""The pages. Each module has `ROUTES`, which console_app.py lists."""
