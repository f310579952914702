"""Simulated clusters, and checks that apply to any of them."""
