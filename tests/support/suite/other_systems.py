"""The plugin that fits the suite to macOS and Windows. On Linux it does nothing.

The suite is written for Unix. Windows runs the tests of `ON_WINDOWS`, and skips the others with a reason.
`nox -s tool -- laptops` checks these lists.
"""

import os
import sys
from pathlib import Path

import pytest

TESTS = Path(__file__).parents[2]
ON_WINDOWS = (
    "builtin/", "calls/", "client/", "codec/", "gossip/", "internal/", "mux/", "net/", "ownership/", "patterns/",
    "placement/", "policies/", "ring/", "rpc/", "security/", "service/", "state/", "swim/",
    "cli/running/test_typed_keys.py", "integration/test_on_a_laptop.py", "node/test_calls.py", "node/test_once.py",
    "simulation/durable/test_durable_keys.py", "simulation/streams/test_channels.py", "storage/test_sqlite.py",
    "testing/test_killed_processes.py", "testing/test_network.py",
)  # fmt: skip
"""Beginnings of paths below `TESTS`. Other files are not imported, since they may need modules of Unix."""
NOT_ON_WINDOWS = {
    "Unix sockets": ("unix_socket",),
    "fork": ("_fork",),
    "uvloop": ("uvloop",),
    "modes of files": ("all_users", "only_its_user", "files_are_private"),
    "symbolic links": ("a_link_leads",),
    "the deletion of an open file": ("write_to_a_deleted_file",),
    "a limit of descriptors": ("callers_are_refused_at_once_while_no_descriptor_is_left",),
    "uname": ("without_a_boot_id",),
    "the paths of Unix": (
        "own_name_is_a_tilde",
        "begin_with_the_home_folder",
        "path_of_a_missing_file",
        "error_of_a_file_keeps",
    ),
    "the errors of Unix": (
        "unusable_directory",
        "cannot_be_a_file",
        "two_bindings_never_share",
        "search_that_every_port_has_refused",
    ),
    "an interface with the name lo": ("link_local_address",),
}
"""Parts of the ids of tests in those files, by what the tests need."""
NOT_ON_MACOS = {
    "a second loopback address": ("every_loopback_address_counts",),
    "datagrams of 60 kB": ("beyond_the_receive_buffer_are_lost[sockets",),
}


def pytest_configure():
    if sys.platform == "darwin":  # its temporary folder leaves too few of the 103 bytes in the path of a Unix socket
        os.environ.setdefault("PYTEST_DEBUG_TEMPROOT", "/tmp")


class UnixModule(pytest.Module):
    def collect(self):
        pytest.skip("these files of tests are written for Linux, macOS or WSL")


def pytest_pycollect_makemodule(module_path, parent):
    if sys.platform != "win32" or module_path.as_posix().removeprefix(f"{TESTS.as_posix()}/").startswith(ON_WINDOWS):
        return None
    return UnixModule.from_parent(parent, path=module_path)


def pytest_itemcollected(item):
    lacking = {"win32": NOT_ON_WINDOWS, "darwin": NOT_ON_MACOS}.get(sys.platform, {})
    for need, parts in lacking.items():
        if any(part in item.nodeid for part in parts):
            item.add_marker(pytest.mark.skip(f"it needs {need}: run it on Linux or WSL"))
