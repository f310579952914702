"""Checks swimring on Windows under Wine, and on an imitation of macOS: ``nox -s tool -- laptops``.

It needs Debian on x86-64 with gcc and micromamba, and root if Wine is not installed yet. If conda-forge has no
Windows build of this version of Python, it says that Windows was skipped.
"""

# ruff: noqa: T201 - a program that prints
import argparse
import re
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

from tests.support.laptops.beds import ROOT, Bed, MacBed, Unavailable, WindowsBed

BEDS = {"macos": MacBed, "windows": WindowsBed}
ISOLATED = ("unshare", "--map-root-user", "--net", "--pid", "--mount-proc", "--fork", "--kill-child")
"""Runs a command without a network. All of its processes end with it, also Wine's server."""


def start(bed: Bed, line: str, **options) -> subprocess.Popen[bytes]:
    print(f"{bed.platform}> {line}", flush=True)
    place = {"cwd": bed.clone, "env": bed.environment()}
    return subprocess.Popen(bed.shell(line), stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, **place, **options)


def run(bed: Bed, line: str) -> str:
    """Run a command that has to succeed, and show and return its output."""
    output = []
    with start(bed, line, stderr=subprocess.STDOUT) as process:
        for printed in process.stdout:
            output.append(printed.decode(errors="replace").rstrip())
            print(output[-1], flush=True)
    assert process.returncode == 0, f"status {process.returncode}"
    return "\n".join(output)


def readme_command(session: str) -> str:
    return re.search(rf"(?m)^\$ (python3 .* -s {session})$", (ROOT / "README.md").read_text())[1]


def check_bed(bed: Bed) -> None:
    """Install the environment of the later steps, and try Python and Trio in it without swimring."""
    run(bed, bed.spell(f"{readme_command('tests')} --install-only"))
    assert run(bed, f"{bed.python} -m tests.support.laptops.controls") == bed.platform


def check_seeds(bed: Bed) -> None:
    module = "tests.support.laptops.seed_digests"
    on_linux = subprocess.check_output([sys.executable, "-m", module], text=True)
    assert run(bed, f"{bed.python} -m {module}") == on_linux.strip(), f"Linux has:\n{on_linux}"


def check_programs(bed: Bed) -> None:
    run(bed, f"{bed.python} -m pytest tests/integration/test_on_a_laptop.py")


def check_demo(bed: Bed) -> None:
    assert "equal: yes" in run(bed, bed.spell(readme_command("demo")))


def check_tests(bed: Bed) -> None:
    assert f"platform {bed.platform}" in run(bed, bed.spell(readme_command("tests")))


def check_mixed_cluster(bed: Bed) -> None:
    """Keys move with their states from a node on the bed to one on Linux, and back."""
    if isinstance(bed, MacBed):  # each of its commands has a network of its own
        return
    program = "-m tests.support.laptops.mixed_node"
    with start(bed, f"{bed.python} {program} guest", stderr=subprocess.STDOUT) as guest:
        try:
            subprocess.run([sys.executable, *program.split(), bed.platform], check=True)
        finally:
            guest.kill()


STEPS = {
    "bed": check_bed,
    "seeds": check_seeds,
    "programs": check_programs,
    "demo": check_demo,
    "tests": check_tests,
    "mixed": check_mixed_cluster,  # the last, since its guest lives as long as Wine
}


def main() -> None:
    parser = argparse.ArgumentParser(prog="nox -s tool -- laptops", description=__doc__)
    parser.add_argument("--beds", nargs="+", choices=BEDS, default=list(BEDS))
    parser.add_argument("--steps", nargs="+", choices=STEPS, default=list(STEPS))
    parser.add_argument("--folder", type=Path, help="keep the beds here, so that later runs need no step `bed`")
    parser.add_argument("--isolated", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    with ExitStack() as stack:
        folder = Path(options.folder or stack.enter_context(tempfile.TemporaryDirectory())).resolve()
        beds = {name: BEDS[name](folder / name) for name in options.beds}
        if options.isolated:
            check(list(beds.values()), options.steps)
            return
        skipped = download(beds)
        ready = [name for name in beds if name not in skipped]
        inside = *ISOLATED, sys.executable, *sys.orig_argv[1:], "--isolated", "--folder", folder, "--beds", *ready
        status = subprocess.call(inside) if ready else 0
        for name, reason in skipped.items():
            print(f"{name} was skipped: {reason}")
        sys.exit(status)


def download(beds: dict[str, Bed]) -> dict[str, Unavailable]:
    """Fetch the beds that are not there yet, and return the reason for each that cannot be had."""
    skipped = {}
    for name, bed in beds.items():
        if not bed.clone.exists():
            bed.folder.mkdir(parents=True, exist_ok=True)
            try:
                bed.download()
            except Unavailable as reason:
                skipped[name] = reason
    return skipped


def check(beds: list[Bed], steps: list[str]) -> None:
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    for bed in beds:
        bed.start()
        for step in steps:
            STEPS[step](bed)
        print(f"{bed.platform} has passed: {', '.join(steps)}", flush=True)


if __name__ == "__main__":
    main()
