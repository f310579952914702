"""The text of an error that the application has made, for logs and failure records."""

from swimring.errors import is_exit


def text_of(error: BaseException) -> str:
    """Return the text of an error of the application. A broken ``__str__`` must not hide that error."""
    try:
        return error.message if isinstance(error, BaseExceptionGroup) else str(error)
    except BaseException as reason:
        if is_exit(reason):
            raise
        return "<no text: its __str__ raised>"
