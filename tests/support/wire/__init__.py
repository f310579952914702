"""Frames, sessions and hostile bytes."""
