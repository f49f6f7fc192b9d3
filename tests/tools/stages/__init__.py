"""Runs the long checks as stages, and records each result by commit. `scripts/stages.sh` starts it."""
