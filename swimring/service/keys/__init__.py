"""What a service declares for its keys: state, reminders, records and indexes."""

__all__: list[str] = []
