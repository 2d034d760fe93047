"""Work that needs the settings and several components together, and that the commands and the console share."""
