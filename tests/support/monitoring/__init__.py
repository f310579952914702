"""Clusters for the dashboard, and collectors of spans."""
