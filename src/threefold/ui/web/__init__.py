"""The base of all web servers: running one, checking a secret link, templates and styles; and the pages of an undo."""
