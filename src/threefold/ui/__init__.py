"""What all pages and printed documents share. Each feature keeps its own pages, and `cli` has the terminal's output."""
