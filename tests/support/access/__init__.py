"""Certificates, teams and their access files."""
