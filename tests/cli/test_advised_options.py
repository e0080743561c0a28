"""The options in the command that `advise` prints mean what the user gave."""

from asgrad.cli.advise import _format_option
from asgrad.cli.parsing import parse_cells


def test_list_keeps_its_commas_and_quotes():
    names = ["weight, kg", 'size "net"', "age"]
    flag, text = _format_option("--drop", names)
    assert (flag, parse_cells("drop", text)) == ("--drop", names)
