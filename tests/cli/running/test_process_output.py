"""The terminal of ``swimring dev`` while a debugger has it."""

import pytest

from swimring.cli.running.process_output import HELD_LINES, ProcessOutput

pytestmark = pytest.mark.slow


@pytest.fixture
def output(monkeypatch):
    monkeypatch.setenv("TTY_COMPATIBLE", "1")
    monkeypatch.setenv("TERM", "dumb")
    return ProcessOutput(label_width=2)


def test_a_line_of_the_stopped_node_appears_above_the_prompt_and_other_lines_wait(output, capsys):
    with output.debugging("n1"):
        output.print_from_debugger(b"-> return\n(Pdb) ")
        output.print_line("n2", "n1 dead")
        output.print_line("n1", "printed")
        assert capsys.readouterr().out == "-> return\n(Pdb) \r\x1b[Kn1 | printed\n(Pdb) "
    assert capsys.readouterr().out == "n2 | n1 dead\n"


def test_the_oldest_waiting_lines_are_dropped_and_counted(output, capsys):
    with output.debugging("n1"):
        for number in range(HELD_LINES + 2):
            output.print_line("n2", str(number))
    count, first, *_ = capsys.readouterr().out.splitlines()
    assert "2 lines were dropped" in count
    assert first == "n2 | 2"
