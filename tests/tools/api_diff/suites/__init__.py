"""One module for each suite. Its `main(run)` sends the cases."""
