"""The places of faults, as reports show them."""

from pathlib import PureWindowsPath

from swimring.testing.world.runtime import fault_points


def test_a_report_shows_only_the_name_of_a_file_on_windows(monkeypatch):
    monkeypatch.setattr(fault_points, "PurePath", PureWindowsPath)
    code = compile("", r"C:\shop\orders.py", "exec")
    assert fault_points.describe_lines(((code, 31),)) == "orders.py:31"
