"""What a service declares for its calls: endpoints, errors, limits, middleware and resources."""

__all__: list[str] = []
