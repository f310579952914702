"""Commands that ask and steer a running cluster: members, rings, calls, drains, settings and secrets.

Each is a client of the cluster, and never becomes a member.
"""

__all__: list[str] = []
