"""Measurements of membership with real processes, compared with Serf agents and with theory."""
