"""Documents for people to read and print, as HTML and PDF: the report of a drill, and the plan."""
