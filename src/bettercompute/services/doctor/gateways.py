"""Checks of the gateways, based on their leases and the status that they report at each renewal.

A gateway is the process with which nodes keep their sessions. Its *lease* is a database row that it renews while it
runs. A gateway is *live* until that lease expires.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from bettercompute.pki import expiry, rotation
from bettercompute.protocol.addresses import GATEWAY_LIST_MAX, is_named
from bettercompute.services.doctor.dates import evaluate_lifetime
from bettercompute.services.doctor.finding import DoctorContext, Finding, count_of, failed, ok, warning
from bettercompute.store import doctor, leases
from bettercompute.store import trust as stored_trust
from bettercompute.store.doctor import GatewayHealth

# Generous limits: only TLS uses the gateway's own clock. Everything else uses the database's time.
CLOCK_WARNS_MS = 5_000
CLOCK_FAILS_MS = 60_000
# Limits for the time since a gateway last read revocations. It reads them every 5 s and reports every 5 s.
REVOCATIONS_WARN_MS = 15_000
REVOCATIONS_FAIL_MS = 60_000
# The maximum lifetime of a serving certificate.
SERVING_LIFE_MS = 90 * 86_400_000


async def check_leases(context: DoctorContext) -> Finding:
    """Whether at least one gateway accepts sessions, and no gateway's lease has expired."""
    return evaluate_leases(await doctor.gateways(context.database))


def evaluate_leases(gateways: Sequence[GatewayHealth]) -> Finding:
    """Fail if no gateway accepts sessions. Warn of an expired lease until the worker retires it after two minutes."""
    live = [gateway for gateway in gateways if gateway.live]
    expired = [gateway.name for gateway in gateways if not gateway.live]
    if not live:
        return failed(
            "no gateway holds a lease: no node has a session",
            cure="start a gateway (`better-compute serve --role gateway`); if one runs, its log and /readyz say why",
        )
    if all(gateway.draining for gateway in live):
        return failed(
            "every gateway is draining: none accepts sessions", cure="`better-compute gateways drain ID --cancel`"
        )
    if expired:
        return warning(
            f"{_names(expired)} let the lease expire",
            cure="nothing, if it was stopped or killed: its nodes move to other gateways; otherwise check its log "
            "and its host",
        )
    return ok(f"{len(live)} hold{'s' if len(live) == 1 else ''} a lease")


async def check_clocks(context: DoctorContext) -> Finding:
    """Whether the gateways' clocks agree with the database's."""
    return evaluate_clocks(await doctor.gateways(context.database))


def evaluate_clocks(gateways: Sequence[GatewayHealth]) -> Finding:
    """Rate the gateway with the largest clock skew."""
    return _evaluate_worst(
        gateways,
        lambda gateway: None if gateway.clock_offset_ms is None else abs(gateway.clock_offset_ms),
        describe=lambda gateway, value: f"the clock of {gateway.name} is {value} ms from the database's",
        warns=CLOCK_WARNS_MS,
        fails=CLOCK_FAILS_MS,
        fix="run a time service (chrony, systemd-timesyncd) on its host",
    )


async def check_revocation_feed(context: DoctorContext) -> Finding:
    """Whether every gateway receives revocations and locks."""
    return evaluate_revocation_feed(await doctor.gateways(context.database))


def evaluate_revocation_feed(gateways: Sequence[GatewayHealth]) -> Finding:
    """Rate the gateway with the stalest view of revocations."""
    return _evaluate_worst(
        gateways,
        lambda gateway: gateway.revocations_age_ms,
        describe=lambda gateway, value: (
            f"{gateway.name} last read the revocations {value} ms before it renewed its lease"
        ),
        warns=REVOCATIONS_WARN_MS,
        fails=REVOCATIONS_FAIL_MS,
        fix="see `revocations not read` in its log; restart it if other clients can reach the database",
    )


async def check_certificates(context: DoctorContext) -> Finding:
    """Whether the gateways' serving certificates were issued by a trusted CA, and are valid for long enough."""
    trusted = rotation.trusted(await stored_trust.keys(context.database), rotation.Purpose.SERVING_CA)
    untrusted = await stored_trust.gateways_serving_untrusted(
        context.database, keys=[key.key_sha256 for key in trusted]
    )
    if trusted and untrusted.count:
        return failed(
            f"the certificate of {untrusted} is of a serving CA that the database does not trust, so nodes refuse it",
            cure="if the database has lost a rotation, repeat it from `better-compute pki rotate-serving-ca --stage "
            "prepare`; otherwise run `better-compute pki issue-gateway --san NAME`",
        )
    return evaluate_certificates(await doctor.gateways(context.database))


def evaluate_certificates(gateways: Sequence[GatewayHealth]) -> Finding:
    """Rate the certificate that expires first."""
    reporting = [gateway for gateway in gateways if gateway.live and gateway.serving_left_ms is not None]
    if not reporting:
        return ok("no gateway has reported its certificate's expiry yet")
    first = min(reporting, key=lambda gateway: gateway.serving_left_ms or 0)
    return evaluate_lifetime(
        f"the serving certificate of {first.name}",
        left_ms=first.serving_left_ms or 0,
        life_ms=SERVING_LIFE_MS,
        cure=f"{expiry.GATEWAY.fix}: no restart is needed",
    )


async def check_addresses(context: DoctorContext) -> Finding:
    """Whether nodes know the address of every gateway, and find a certificate for it there."""
    live = [gateway for gateway in await doctor.gateways(context.database) if gateway.live]
    fix = "add the name: `better-compute pki issue-gateway --san PRESENT_NAME --san NAME`, or correct advertise_url"
    for gateway in live:
        if _has_no_certificate_for(gateway, gateway.advertise_url):
            return failed(
                f"{gateway.name} advertises {gateway.advertise_url}, but its certificate is for "
                f"{_names(gateway.serving_names or ())}: nodes cannot connect there",
                cure=fix,
            )
    all_leases = await leases.list_all(context.database, with_retired=True)
    # `gateway_urls` are the configured URLs, which go into join strings. Skip any that a gateway has ever advertised:
    # the gateway that has its certificate may merely be down.
    for url in set(context.gateway_urls) - {lease.advertise_url for lease in all_leases}:
        if live and all(_has_no_certificate_for(gateway, url) for gateway in live):
            return failed(f"join strings contain {url}, but no live gateway has a certificate for it", cure=fix)
    urls = leases.live_urls(all_leases)  # the list that nodes are sent, which has a maximum length
    if unlisted := [gateway.name for gateway in live if gateway.advertise_url not in urls]:
        return warning(
            f"no node is told about {_names(unlisted)}: nodes get at most {GATEWAY_LIST_MAX} addresses",
            cure="put gateways behind a load balancer, and set their advertise_url to it",
        )
    if len(urls) > 1 and (uninformed_nodes := await doctor.not_told(context.database, urls=urls)):
        return warning(
            f"{count_of(uninformed_nodes)} with an old bcd that has not been told about every gateway",
            cure="upgrade bcd, or wait until they renew their certificates, before you drain a gateway",
            nodes=uninformed_nodes,
        )
    return ok(f"nodes are told {_names(urls)}" if urls else "no gateway is live")


def _has_no_certificate_for(gateway: GatewayHealth, url: str) -> bool:
    """Return whether the gateway has reported its certificate's names, and none of them matches the URL."""
    return gateway.serving_names is not None and not is_named(url, gateway.serving_names)


def _evaluate_worst(
    gateways: Sequence[GatewayHealth],
    value_of: Callable[[GatewayHealth], int | None],
    *,
    describe: Callable[[GatewayHealth, int], str],
    warns: int,
    fails: int,
    fix: str,
) -> Finding:
    """Rate the gateway with the highest value. Gateways that have not reported yet are skipped."""
    reported = [(value, gateway) for gateway in gateways if gateway.live and (value := value_of(gateway)) is not None]
    if not reported:
        return ok("no gateway has reported yet")
    value, worst = max(reported, key=lambda pair: pair[0])
    sentence = describe(worst, value)
    if value > fails:
        return failed(sentence, cure=fix)
    return warning(sentence, cure=fix) if value > warns else ok(sentence)


def _names(names: Sequence[str]) -> str:
    return ", ".join(names[:10]) + (f" and {len(names) - 10} more" if len(names) > 10 else "")
