"""The number of examples that Hypothesis draws: few by default, as many as ``--examples`` says in a long run."""

from __future__ import annotations

from hypothesis import HealthCheck, settings

_examples: int | None = None


def use_repeatable_examples() -> None:
    """Draw the same examples in every run. No limit of time applies: a busy machine is no failure."""
    settings.register_profile(
        "repeatable", deadline=None, derandomize=True, suppress_health_check=[HealthCheck.too_slow]
    )
    settings.load_profile("repeatable")


def use_new_examples(count: int) -> None:
    """Draw ``count`` new examples in every test, whatever the test says."""
    global _examples  # noqa: PLW0603 - `examples` is called when test modules are imported
    _examples = count
    settings.register_profile("long", deadline=None, max_examples=count, print_blob=True)
    settings.load_profile("long")


def examples(count: int) -> settings:
    """Return settings for ``count`` examples, or for those of a long run."""
    return settings(max_examples=_examples or count)
