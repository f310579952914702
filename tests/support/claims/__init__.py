"""The oracle that judges claims, and the scenarios in which it does."""
