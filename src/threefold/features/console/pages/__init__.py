"""The pages. Each module has `ROUTES`, which app.py lists."""
