"""The comparison lets ids and times differ, and nothing else."""

import pytest

from tests.e2e.manual.output import compare

OLD, NEW = "01a2a9f8-76a4-77ca-92cc-c43d310f9944", "01a2ab92-e877-75f4-bd13-3bc52ac543d8"
SHOWN = [f"{OLD}  box-1  12s", "...", "1 of 1 succeeded"]


def test_ids_times_widths_and_omitted_lines_may_differ():
    assert compare(shown=SHOWN, printed=[f"{NEW} box-1 3m", "more", "", "1 of 1 succeeded"]) == {OLD: NEW}


@pytest.mark.parametrize(
    "printed",
    [
        [SHOWN[0], "0 of 1 succeeded"],
        [SHOWN[0], "1 of 1 succeeded at last"],
        [f"{NEW} box-2 12s", SHOWN[2]],
        ["a warning", *SHOWN],
        [*SHOWN, "a warning"],
        SHOWN[::-1],
        SHOWN[:1],
    ],
)
def test_other_words_numbers_lines_and_orders_are_noticed(printed):
    assert compare(shown=SHOWN, printed=printed) is None
