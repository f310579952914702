"""Static files of the dashboard. The page loads nothing from other hosts."""

from functools import cache
from importlib.resources import files
from typing import Final

from .http_types import HTML, HttpResponse

_TYPES: Final = {
    "html": HTML,
    "css": "text/css; charset=utf-8",
    "js": "text/javascript; charset=utf-8",
    "svg": "image/svg+xml",
}


def static_file(path: str) -> HttpResponse | None:
    """Return the file served at `path`; None if there is none."""
    return _static_files().get("/index.html" if path == "/" else path)


@cache
def _static_files() -> dict[str, HttpResponse]:
    """Return all files by path. A request can only look up this table, so no path leads out of the folder."""
    folder = files(__package__) / "static"
    return {
        f"/{file.name}": HttpResponse(body=file.read_bytes(), content_type=_TYPES[file.name.rpartition(".")[2]])
        for file in folder.iterdir()
        if file.name.rpartition(".")[2] in _TYPES
    }
