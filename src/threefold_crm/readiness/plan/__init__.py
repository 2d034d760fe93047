"""The plan: board, priorities, agreements, scripts and extra seats."""
