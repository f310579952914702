"""The files that a reader writes while following pages of the manual."""

import re
from pathlib import Path

from tests.support.system.processes import swimring

DOCS = Path(__file__).parents[3] / "docs"
_HOWTO_TESTS = (DOCS.parent / "tests/house/howto-tests.md").read_text(encoding="utf-8")


def way_in(docs: Path) -> list[Path]:
    """Return the pages that take one project to production, in their order."""
    return [docs / link for link in re.findall(r"(?m)^\d\. .*?\[.*?\]\((.*?)\)", (docs / "index.md").read_text())]


WAY = way_in(DOCS)


def with_its_tests(page: Path) -> str:
    """Return the text of a page, followed by its section of tests/house/howto-tests.md if it has one."""
    tests = _HOWTO_TESTS.partition(f"\n## {page.stem}\n")[2].partition("\n## ")[0]
    return page.read_text(encoding="utf-8") + tests


def blocks_of(text: str) -> list[tuple[str, str]]:
    """Return the language and the content of each block of code."""
    return re.findall(r"(?ms)^```(\w+)\n(.*?)^```$", text)


def save(folder: Path, code: str) -> None:
    title, _, body = code.partition("\n")
    match title.split():
        case ["#", name] if name.endswith((".py", ".toml")):
            (folder / name).write_text(code)  # as a reader pastes it, which decides the numbers of its lines
        case ["<!--", name, "-->"]:
            (folder / name).write_text(body)
        case ["#", "from", name]:
            assert body in (folder / name).read_text()
        case ["#", "at", "the", "end", "of", name]:
            (folder / name).write_text(f"{(folder / name).read_text()}\n\n{body}")


def apply(folder: Path, diff: str) -> None:
    parts = re.findall(r"@@ (\S+) @@\n((?:[-+ ].*\n)+)", diff) or [("app.py", diff)]
    for name, part in parts:
        old, new = ("".join(one[1:] for one in part.splitlines(keepends=True) if one[0] == sign) for sign in "-+")
        text = (folder / name).read_text()
        assert text.count(old) == 1
        (folder / name).write_text(text.replace(old, new))


def edit(folder: Path, kind: str, block: str) -> None:
    """Save a block whose first line names a file, or apply a diff."""
    if kind == "diff":
        apply(folder, block)
    elif kind in {"python", "toml", "html"}:
        save(folder, block)


async def project_before(page: Path, parent: Path) -> Path:
    """Create the project as the pages of the way before ``page`` leave it, without their stored states."""
    folder = parent / "poll"
    assert (await swimring("new", str(folder), "--template", "web"))[0] == 0
    for earlier in WAY[: WAY.index(page)]:
        for kind, block in blocks_of(earlier.read_text()):
            edit(folder, kind, block)
    return folder
