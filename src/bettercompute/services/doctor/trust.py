"""Checks of the CA certificates, and of the trust bundle that connected nodes hold.

The *trust bundle* is the signed, versioned list of the keys that nodes trust. It includes the *approver set*: the keys
of the people who must sign dangerous commands.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from bettercompute.pki import certificates, expiry, trust
from bettercompute.pki.quorum import ApproverSet
from bettercompute.services.doctor.dates import evaluate_lifetime
from bettercompute.services.doctor.finding import DoctorContext, Finding, count_of, failed, ok, warning
from bettercompute.services.keys import NEXT_SUFFIX
from bettercompute.store import doctor, secrets
from bettercompute.store import trust as stored_trust
from bettercompute.store.doctor import AffectedNode

# A node gets a new bundle with its next session, at the latest when it renews its certificate. No node counts as behind
# until the bundle is this old.
SETTLES_MS = 600_000
ROTATE = "rotate it: docs/operate/rotation.md has the steps for each key"


async def check_authorities(context: DoctorContext) -> Finding:
    """Whether the keys in use are intact, and the CAs' and other certificates are valid for long enough."""
    trusted = await stored_trust.keys(context.database)
    sealing_key_ids = await secrets.used_keys(context.database)
    if names := ", ".join(context.unusable_keys(trusted, sealing_key_ids)):
        return failed(
            f"the key folder has lost {names}",
            cure="they are missing or damaged: copy them from another server or a backup before you restart this one",
        )
    now_ms = context.world.clock.now_ms()
    lifetimes = {}
    for name, certificate in context.authorities().items():
        left_ms = certificates.not_after_ms(certificate) - now_ms
        life_ms = certificates.not_after_ms(certificate) - certificates.not_before_ms(certificate)
        lifetimes[name] = left_ms, life_ms
    return evaluate_authorities(lifetimes)


def evaluate_authorities(lifetimes: Mapping[str, tuple[int, int]]) -> Finding:
    """Return the most severe finding, and among equally severe ones that of the certificate that expires first.

    `lifetimes` maps each certificate's name to its remaining and its total lifetime, in ms.
    """
    findings = [
        evaluate_lifetime(name, left_ms=left_ms, life_ms=life_ms, cure=_fix(name))
        for name, (left_ms, life_ms) in sorted(lifetimes.items(), key=lambda item: item[1])
    ]
    return max(
        findings, key=lambda finding: finding.level, default=ok("this process holds no CA or signing certificate")
    )


def _fix(name: str) -> str:
    kind = expiry.BY_NAME.get(name.removesuffix(NEXT_SUFFIX))
    return ROTATE if kind is None else kind.fix


async def check_trust_version(context: DoctorContext) -> Finding:
    """Whether connected nodes hold the newest trust bundle."""
    bundle = await stored_trust.current(context.database)
    if bundle is None:
        return failed("no trust bundle is published", cure="start the API: it publishes one")
    now_ms = (await doctor.server(context.database)).now_ms
    behind = await doctor.behind(context.database, version=bundle.version)
    return evaluate_trust_version(behind, version=bundle.version, published_ms_ago=now_ms - bundle.created_at_ms)


def evaluate_trust_version(behind: Sequence[AffectedNode], *, version: int, published_ms_ago: int) -> Finding:
    """Report the nodes that are behind. They catch up by themselves with their next session."""
    if not behind:
        return ok(f"every connected node holds trust bundle {version}")
    sentence = (
        f"{count_of(behind)} connected without trust bundle {version}, published {published_ms_ago // 60_000} min ago"
    )
    if published_ms_ago < SETTLES_MS:
        return ok(sentence)
    return warning(
        sentence,
        cure="they get it with their next session, at the latest when they renew; `gateways drain` forces a new "
        "session; a node that stays behind has refused the bundle: see `nodes show`, and `bcd status` on the node",
        nodes=behind,
    )


async def check_quorum_lag(context: DoctorContext) -> Finding:
    """Whether connected nodes enforce the approver set that is published."""
    bundle = await stored_trust.current(context.database)
    if bundle is None:
        return ok("no trust bundle is published yet")
    approvers = trust.read_own(bundle.signed_bundle).content.approvers
    epoch, sha256 = (approvers.epoch, approvers.sha256) if approvers.keys else (None, None)
    others = await doctor.other_set(context.database, epoch=epoch, sha256=sha256)
    return evaluate_quorum_lag(others, approvers=approvers, version=bundle.version)


def evaluate_quorum_lag(others: Sequence[tuple[AffectedNode, int]], *, approvers: ApproverSet, version: int) -> Finding:
    """Fail for nodes that have the bundle but refused its approver set, and warn of nodes that lack the bundle.

    `others` are the nodes that enforce another set than `approvers`, each with the version of its trust bundle.
    `version` is that of the published bundle.
    """
    name = f"approver set {approvers.epoch}" if approvers.keys else "the empty approver set"
    if not others:
        return ok(f"every connected node enforces {name}")
    refusing = [node for node, node_version in others if node_version >= version]
    if refusing:
        return failed(
            f"{count_of(refusing)} connected with trust bundle {version} and an approver set other than {name}",
            cure="they accept only a set signed by enough of the approvers that they know: publish it with the missing "
            "signatures (`pki approvers`), or re-join them",
            nodes=refusing,
        )
    behind = [node for node, _ in others]
    return warning(
        f"{count_of(behind)} connected and not enforcing {name} yet",
        cure="they receive it with the trust bundle: see pki.trust-version",
        nodes=behind,
    )
