"""What a customer reads of a refusal."""

import pytest

from bettercompute.errors import Unavailable
from bettercompute.protocol.statuses import Code, Reason, conflict, refuse
from bettercompute.services.customers.wording import for_customer

RUN = "run `better-compute x y`"


@pytest.mark.parametrize(
    ("refusal", "problem", "fix"),
    [
        (conflict(Code.NAME_TAKEN, "a exists", "choose another"), "a exists", "choose another"),
        (conflict(Code.IN_USE, "a is used", f"first {RUN}"), "a is used", "contact support"),
        (conflict(Code.IN_USE, "a is used", f"wait, or {RUN}"), "a is used", "wait"),
        (conflict(Code.IN_USE, "a is used", RUN, customer_fix="stop it"), "a is used", "stop it"),
        (conflict(Code.IN_USE, "h1 uses a", RUN, for_customer="a is used: wait"), "a is used", "wait"),
        (conflict(Code.HOST_OFFLINE, "h1 is offline", "start h1"), "the instance's host is offline", "try again later"),
        (conflict(Code.IN_USE, "a is used", "first run better-compute x y"), "a is used", "contact support"),
        (refuse(Reason.BAD_REQUEST, "a needs `--ipv6` (--nat)"), 'a needs `"ipv6"` ("nat")', ""),
        (refuse(Reason.NOT_FOUND, "there is no a: `addresses list` shows them"), "there is no a", ""),
        (
            refuse(Reason.CONFLICT, "booking 019b7a3c-0000-7000-8000-00000000000a has ended"),
            "the booking has ended",
            "",
        ),
        (refuse(Reason.BAD_REQUEST, "--erase-first is not for xn--a"), '"erase first" is not for xn--a', ""),
    ],
)
def test_a_customer_reads_no_host_command_or_option(refusal, problem, fix):
    read = for_customer(refusal)
    assert (read.problem, read.fix, read.code, read.reason) == (problem, fix, refusal.code, refusal.reason)


def test_a_passing_fault_tells_nothing_of_the_providers_servers():
    read = for_customer(Unavailable("give h1 a `store_url`", reason="store", pushback_ms=5))
    assert (read.message, read.reason, read.pushback_ms) == (
        "this is not possible at the moment: try again later, or contact support",
        "store",
        5,
    )


@pytest.mark.parametrize(("self_service", "reason"), [(True, "sold-out"), (False, "no-room")])
def test_a_lack_of_capacity_names_no_host_whatever_its_code(self_service, reason):
    full = refuse(Reason.NO_ROOM, "h1 is full", code=Code.NO_FREE_ADDRESS, pushback_ms=5)
    read = for_customer(full, self_service=self_service)
    assert (read.reason, read.problem, read.pushback_ms) == (reason, "this is sold out at the moment", 5)
