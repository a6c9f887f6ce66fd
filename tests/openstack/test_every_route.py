"""Every route of OpenStack's API, with callers who may not use it, another's ids, odd input and no database."""

import dataclasses
import functools
import itertools
import json
import re
from urllib.parse import quote

import pytest
from structlog.testing import capture_logs

from bettercompute.errors import Unavailable
from bettercompute.openstack import server_actions
from bettercompute.openstack.app import ROUTES
from bettercompute.openstack.cloud import Api
from bettercompute.protocol.statuses import Reason
from tests.instances.every_route import rows
from tests.openstack.every_route import (
    CHANGES,
    KINDS,
    NOVA,
    ORDERS,
    PASSWORD,
    READS,
    SAMPLES,
    SIGN_IN,
    USER_DATA,
    VERSIONS,
    Sample,
    Walk,
    send,
    sentence,
)

NOBODYS = dict.fromkeys([*KINDS, "name", "token", "project"], "0198c0de-0000-7000-8000-000000000000")
NOBODYS |= {"size": 1, "larger_size": 2}
WITH_TOKEN = [sample.filled(NOBODYS) for sample in SAMPLES]
# Another customer, the hosts, the pool and its agent, the staff, and our command line.
FOREIGN = re.compile(r"zeta|\b(h1|h2|fast|s1|a-admin|better-compute|bcd)\b|(?<![\w-])--[a-z]")
# What our own API lets every customer's operator do.
WITHOUT_SELF_SERVICE = re.compile(
    r"os-keypairs|metadata|PATCH /image|/image/.*/tags|PUT .*\$(server|network|subnet|volume)$|os-volume_attachments"
    r"|FloatingIp|PUT .*floating_ip|(floating_ip|network|subnet|server)/tags"
    r"|action (os-start|os-stop|reboot|rebuild|confirmResize)"
)
CALLS_MAX = 10


@pytest.fixture
async def walk(cloud):
    return await Walk(cloud.shop).open()


async def test_every_route_has_a_sample_and_refuses_all_but_customers_before_it_reads_a_body(cloud, shop):
    sampled = {sample.route for sample in (SIGN_IN, *VERSIONS, *SAMPLES)}
    assert sampled == {f"{method} {route.path}" for route in ROUTES for method in route.methods}
    actions = {next(iter(one.body)) for one in SAMPLES if one.path.endswith("$server/action")}
    assert actions == server_actions._ACTIONS.keys()

    async def body():
        pytest.fail("the body was read")
        yield b""

    await shop.add_token("shop", role="shop", customer_prefix="a-")
    # Without `expect`, a refused body would be read and discarded, so that its sender sees the answer.
    waiting = {"expect": "100-continue"}
    for sample in WITH_TOKEN:
        for who, expected in ((None, 401), ("wrong", 401), ("admin", 403), ("shop", 403)):
            answer = await send(shop, sample, who=who, content=body(), headers=waiting)
            assert (answer.status_code, "token" in sentence(answer)) == (expected, True), f"{who}: {sample}"
    for sample in VERSIONS:
        assert (await send(shop, sample, who=None)).is_success, sample

    shop.app.state.context = dataclasses.replace(shop.app.state.context, openstack_region=None)
    for sample in (SIGN_IN, *VERSIONS, *WITH_TOKEN):
        answer = await send(shop, sample, who="acme")
        assert (answer.status_code, "switched off" in answer.text) == (501, True), sample


@pytest.mark.long
async def test_another_customers_things_are_answered_like_those_that_do_not_exist(walk, shop):
    async def zetas_rows():
        return {row for row in await rows(shop.database) if "zeta" in row or b"zeta".hex() in row}

    await walk.go(ORDERS, who="zeta")
    for sample in SAMPLES:
        own, theirs, before = await walk.values(sample), await walk.values(sample, "zeta"), await zetas_rows()
        theirs["image"] = (await walk.values(Sample("GET", "$backup"), "zeta"))["backup"]
        for kinds in dict.fromkeys([*((kind,) for kind in sample.kinds), tuple(sample.kinds)]) if sample.kinds else ():
            unknown = {kind: f"{theirs[kind][:-4]}abcd" for kind in kinds}
            first = await send(shop, sample.filled(own | {kind: theirs[kind] for kind in kinds}), who="acme")
            second = await send(shop, sample.filled(own | unknown), who="acme")
            text = first.text
            for kind in kinds:
                text = text.replace(theirs[kind], unknown[kind])
            assert (first.status_code, text) == (second.status_code, second.text), f"{sample} with zeta's {kinds}"
            assert first.is_client_error or "?" in sample.path, f"{sample} with zeta's {kinds}"
        assert await zetas_rows() == before, sample
        if sample.method == "GET":
            assert not FOREIGN.search((await send(shop, sample.filled(own), who="acme")).text), sample
        else:
            await walk.go([sample])
    await walk.go(READS, who="zeta")


@pytest.mark.long
async def test_weaker_callers_read_everything_and_change_only_what_our_own_api_lets_them(walk, shop):
    await shop.add_token("viewer", owner="acme", role="viewer", self_service=True)
    await shop.add_token("plain", owner="acme")

    async def labels():
        return [(one["labels"], one["private_networks"]) for one in (await shop.ask("GET", "instances"))["items"]]

    async def check(sample, who):
        # That request sets a label, as this token may, and takes it back.
        look = labels if who == "plain" and str(sample).endswith("os-interface") else lambda: rows(shop.database)
        filled, before = sample.filled(await walk.values(sample)), await look()
        answer = await send(shop, filled, who=who)
        assert await look() == before, f"{who}: {sample}"
        assert not FOREIGN.search(answer.text), f"{who}: {sample}"
        return answer

    for sample in SAMPLES:
        assert (await check(sample, "viewer")).status_code in ({200, 204} if sample.only_reads else {403}), sample
        if sample.only_reads:
            assert (await check(sample, "plain")).status_code in {200, 204, 403}, sample
        elif WITHOUT_SELF_SERVICE.search(str(sample)):
            await walk.go([sample], token="plain")
        else:
            assert (await check(sample, "plain")).status_code == 403, sample
            await walk.go([sample])

    await walk.go(ORDERS)
    await shop.ask("POST", "customers/acme/suspend", {"why": "unpaid"})
    for sample in SAMPLES:
        answer = await check(sample, "acme")
        assert answer.is_success if sample.only_reads else answer.is_client_error, sample


def nested(depth):
    return json.loads("[" * depth + "]" * depth)


# What replaces a value. Those that may be accepted come last, because the next request would meet a conflict.
ODD = [
    lambda value: f"{value}\0",
    lambda value: f"{value}\ud800",
    lambda value: f"{value}" + "é" * 2000,
    lambda value: {f"{len(str(value))}\0\ud800": value},
    lambda _: nested(400),
    lambda _: 10**400,
    lambda _: float("nan"),
    lambda _: -1,
    lambda value: value * 60 if isinstance(value, list) else [value],
    lambda _: "../../me?x=%00 \n<b>",
    lambda _: "",
    lambda _: None,
]
ODD_TEXTS = ["\0", "\n", "é" * 500, "../../me", "?#%", "-1", "9" * 5000]
PARAMETERS = "limit marker sort sort_key fields name id minRam tag status"
NO_JSON = [b"", b"{", b"\xff", b"[]", b"null", b'"x"', b"[" * 9000, b"9" * 9000]


def variants(part, odd):
    """Yield copies of a body, each with one odd part."""
    places = part if isinstance(part, dict) else range(len(part)) if isinstance(part, list) else ()
    for place in places:
        for value in (*variants(part[place], odd), odd(part[place])):
            copy = part.copy()
            copy[place] = value
            yield copy


def odd_addresses(sample, own):
    for text in ODD_TEXTS if "$" in sample.path else ():
        path = re.sub(r"(team|public)$|\$\w+(?!.*(\$|team|public))", quote(text, safe=""), sample.path, count=1)
        yield sample._replace(path=path).filled(own), {}
    if sample.method == "GET" and "$" not in sample.path:
        for name, text in itertools.product(PARAMETERS.split(), ("%00%ff", "9" * 5000)):
            yield sample._replace(path=f"{sample.path}?{name}={text}"), {}
    for host in ("[", "x:y") if sample.path in {SIGN_IN.path, f"{NOVA}/flavors"} else ():
        yield sample.filled(own), {"headers": {"host": host}}


def odd_bodies(sample, own, odds):
    for content in NO_JSON if sample.body and ODD[0] in odds else ():
        yield sample.filled(own), {"content": content}
    for odd in odds:
        filled = sample.filled(own | {"name": f"{own['name']} {ODD.index(odd)}"})
        yield from ((filled._replace(body=body), {}) for body in variants(filled.body, odd))


ODD_REQUESTS = {"addresses": odd_addresses} | {
    kind: functools.partial(odd_bodies, odds=ODD[first : first + 4])
    for kind, first in (("texts", 0), ("numbers", 4), ("plausible", 8))
}


@pytest.mark.long
@pytest.mark.parametrize("kind", ODD_REQUESTS)
async def test_odd_input_gets_a_sentence_for_few_calls_and_no_secret_comes_back(walk, shop, monkeypatch, kind):
    secrets = [PASSWORD, USER_DATA[:20], "staple", shop.tokens["acme"][-20:]]
    calls, call, wrong = [], Api.send, []
    monkeypatch.setattr(Api, "send", lambda *arguments, **query: calls.append(1) or call(*arguments, **query))

    async def check(sample, **options):
        calls.clear()
        sent = f"{sample.method} {sample.path[:120]} {ascii(sample.body)[:600]} {ascii(options)[:60]}"
        try:
            answer = await send(shop, sample, who="acme", **options)
        except Exception as error:  # noqa: BLE001 - one run reports all crashes
            wrong.append(f"{error!r:.200}: {sent}")
            return None
        if answer.status_code >= 500 or len(calls) > CALLS_MAX:
            wrong.append(f"{answer.status_code} after {len(calls)} calls: {sent}")
        elif answer.is_error:
            text = sentence(answer)
            if not 10 < len(text) < 900 or FOREIGN.search(text) or any(one in text for one in secrets):
                wrong.append(f"{text:.300}: {sent}")
        return answer

    with capture_logs() as logs:
        await walk.go(ORDERS)
        made = await check(Sample("POST", f"{NOVA}/os-keypairs", {"keypair": {"name": "made"}}))
        private_key = made.json()["keypair"]["private_key"]
        secrets.append(private_key.splitlines()[1])
        pasted = Sample("POST", f"{NOVA}/os-keypairs", {"keypair": {"name": "pasted", "public_key": private_key}})
        assert (await check(pasted)).status_code == 400

        everything = (SIGN_IN, *SAMPLES)
        values = [await walk.values(sample) | {"token": shop.tokens["acme"]} for sample in everything]
        for sample, own in zip(everything, values, strict=True):
            for odd, options in ODD_REQUESTS[kind](sample, own):
                await check(odd, **options)

    # Whatever was accepted can be read again.
    for sample in READS:
        assert "$" in sample.path or (await check(sample)).is_success, sample
    assert not wrong, "\n".join(wrong)
    recorded = str([logs, await shop.database.query("SELECT t::text FROM audit_log t"), await rows(shop.database)])
    assert not [one for one in secrets if one in recorded]
    assert not [one for one in logs if one["log_level"] == "error" or "validation let through" in one["event"]]


@pytest.mark.long
async def test_without_the_database_nothing_is_missing_or_left_out(walk, shop, monkeypatch):
    await walk.go(ORDERS)
    filled = [one.filled(await walk.values(one) | {"token": shop.tokens["acme"]}) for one in (SIGN_IN, *SAMPLES)]
    acquire, failing, used = shop.database._acquired, range(0), itertools.count()

    def acquire_or_fail():
        if next(used) in failing:
            raise Unavailable("the database is away", reason=Reason.DATABASE)
        return acquire()

    monkeypatch.setattr(shop.database, "_acquired", acquire_or_fail)
    for sample in filled:
        # It is away throughout, or for any one statement of a read.
        outages = [range(1000)]
        if sample.method == "GET":
            failing, used = range(0), itertools.count()
            assert (await send(shop, sample, who="acme")).is_success
            outages += [range(number, number + 1) for number in range(next(used))]
        for failing in outages:
            used = itertools.count()
            answer = await send(shop, sample, who="acme")
            assert (answer.status_code, "try again" in sentence(answer)) == (503, True), f"{sample} {failing}"
    monkeypatch.undo()
    await walk.go(CHANGES)
