"""What a person asks before a recovery: which systems and moments the stores have, and whether production runs."""
