"""What a running node offers to operators: its options, the admin port with the dashboard, and DNS."""

__all__: list[str] = []
