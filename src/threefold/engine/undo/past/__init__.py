"""The past copy, and what is read from it: images of rows, search results and histories."""
