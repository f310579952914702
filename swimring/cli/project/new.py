"""``swimring new``: create a project with a service, its settings and tests."""

from __future__ import annotations

import json
import re
from importlib import metadata
from importlib.resources import files
from pathlib import Path
from string import Template
from typing import TYPE_CHECKING, Annotated, Any, Final

from cyclopts import Parameter

from swimring.admin.options.client_options import AsJson
from swimring.cli.common.output import print_json, print_text
from swimring.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

_EXAMPLES: Final = {
    "hello": "swimring call $name greet --key k1 name=World",
    "kv": "swimring call $name put --key k1 text=hello; swimring call $name get --key k1",
    "chat": "swimring call $name listen --key lobby --follow\n"
    "    swimring call $name say --key lobby who=me text=hi  # in another terminal",
    "web": "curl --json '{\"choice\": \"tea\"}' 'localhost:8000/api/$name/vote?key=drinks'  # or open localhost:8000",
}
_PROJECT: Final = {
    "extras": "cli",
    "for_tests": "pytest pytest-trio",
    "files": "app.py",
    "settings": "",
    "variables": "",
    "container": "",
}
_WEB_PROJECT: Final = {
    "extras": "cli,web",
    "for_tests": "pytest pytest-trio httpx trio-websocket",
    "files": "app.py index.html",
    "settings": '\nhttp = "127.0.0.1:8000"\nweb = "app:web"',
    "variables": " SWIMRING_HTTP=0.0.0.0:8000",
    # The user of the image may write to /var/tmp, and so to a new volume in that place.
    "container": " --publish 127.0.0.1:8000:8000 --volume polls:/var/tmp --env SWIMRING_STORAGE=/var/tmp/polls.sqlite",
}
_NAME: Final = re.compile(r"[a-z][a-z0-9_-]{0,39}")
_UNKNOWN_SOURCE: Final = "file:///path/to/swimring"
"""Makes pip fail until the user corrects it. Without an address, pip would take any package of that name."""


def new(
    name: Annotated[str, Parameter(help="Folder to create. Its last part is the name of the service.")],
    /,
    *,
    template: Annotated[str, Parameter(help="hello, kv, chat, or web: a page and a durable service.")] = "hello",
    as_json: AsJson = False,
) -> None:
    """Create the folder `name`.

    Raises:
        ConfigError: the template does not exist, the name is not valid for a service, the folder exists already, or it
            cannot be written.
    """
    template = template.lower()
    if template not in _EXAMPLES:
        raise ConfigError("template", template, f"use one of: {', '.join(_EXAMPLES)}")
    folder = Path(name)
    if not _NAME.fullmatch(folder.name):
        raise ConfigError("name", folder.name, "small letters, digits, - and _, beginning with a letter")
    if folder.exists():
        raise ConfigError("name", name, "that is there already: nothing was written")
    example = Template(_EXAMPLES[template]).substitute(name=folder.name)
    source = _source()
    project = _WEB_PROJECT if template == "web" else _PROJECT
    values = {
        **project,
        "include": json.dumps(project["files"].split()),
        "test": json.dumps(project["for_tests"].split()),
        "name": folder.name,
        "example": example,
        "source": source or _UNKNOWN_SOURCE,
    }
    try:
        written = _write(folder, template, values)
    except OSError as error:
        raise ConfigError("name", name, f"a folder that can be written; here: {error.strerror or error}") from error
    if as_json:
        print_json({"files": written})
    else:
        then = "\nthen open http://localhost:8000" if template == "web" else ""
        if source is None:
            then += f"\nbefore you install it, replace {_UNKNOWN_SOURCE} in pyproject.toml by your clone or wheel"
        print_text(f"wrote {', '.join(written)}\nnext: cd {name} && swimring dev app:app --reload{then}")


def _source() -> str | None:
    """Return the URL from which this swimring was installed; None if the installer has not recorded one."""
    try:
        origin = metadata.distribution("swimring").read_text("direct_url.json")
    except metadata.PackageNotFoundError:
        return None
    return None if origin is None else requirement_url(json.loads(origin))


def requirement_url(origin: Mapping[str, Any]) -> str:
    """Return the URL of a requirement ``swimring @ URL`` for the content of a direct_url.json (PEP 610)."""
    url = str(origin["url"])
    if (repository := origin.get("vcs_info")) is not None:
        url = f"{repository['vcs']}+{url}@{repository.get('requested_revision') or repository['commit_id']}"
    return f"{url}#subdirectory={origin['subdirectory']}" if "subdirectory" in origin else url


def _write(folder: Path, template: str, values: dict[str, str]) -> list[str]:
    """Create the folder and return the sorted paths of its files."""
    folder.mkdir(parents=True)
    written = []
    for name, text in _templates(template):
        (folder / name).write_text(Template(text).substitute(values), encoding="utf-8")
        written.append(str(folder / name))
    return sorted(written)


def _templates(template: str) -> Iterator[tuple[str, str]]:
    """Yield name and text of the files that all projects have, and of those of `template`."""
    for folder in ("shared", template):
        for entry in (files("swimring.cli") / "templates" / folder).iterdir():
            if entry.name.endswith(".in"):
                yield entry.name.removesuffix(".in"), entry.read_text(encoding="utf-8")
