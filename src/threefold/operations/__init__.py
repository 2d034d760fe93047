"""Work around a running protection that no commit waits for: upkeep, drills, monitoring, cost, upgrades, the plan."""
