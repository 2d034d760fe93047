"""The signed reports of drills: their format, their chain, where they are kept, and when the next one is due."""
