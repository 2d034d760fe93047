"""The base of the web servers: running one, the checks of a secret link, the templates and the style sheets."""
