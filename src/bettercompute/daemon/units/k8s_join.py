"""`host.k8s_join`: join a Kubernetes cluster with kubeadm, and never leave one.

See docs/fleet/desired-state.md, "Sections".

The token reaches kubeadm through a pipe, so it never appears on a command line or in bcd's files.
"""

from __future__ import annotations

import asyncio
import hashlib
import json
import re
import shutil
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Final

from cryptography import x509

from bettercompute.daemon.handlers import ProgramOutcome
from bettercompute.daemon.journal.records import PutDocument
from bettercompute.daemon.sections import SectionFailed
from bettercompute.daemon.units.unit import UnitParts
from bettercompute.pki.certificates import spki_sha256
from bettercompute.protocol import messages
from bettercompute.protocol.limits import KIB
from bettercompute.text.quoting import printable

KUBELET_CONFIG: Final = Path("etc/kubernetes/kubelet.conf")
CLUSTER_CA: Final = Path("etc/kubernetes/pki/ca.crt")
_KUBELET_CERTIFICATE: Final = Path("var/lib/kubelet/pki/kubelet-client-current.pem")
# kubeadm refuses to join while one of these exists, and a join that fails leaves them behind.
_JOIN_FILES: Final = (KUBELET_CONFIG, CLUSTER_CA, Path("etc/kubernetes/bootstrap-kubelet.conf"))
_UNFINISHED_DOCUMENT: Final = "k8s-unfinished-join"
PROGRAM_FOLDERS: Final = ("usr/local/sbin", "usr/local/bin", "usr/sbin", "usr/bin", "sbin", "bin", "opt/bin")
# A hash of the last token that the cluster refused, and of its API server. That token is not tried again.
REFUSED_DOCUMENT: Final = "k8s-refused-token"

# kubeadm itself waits 5 minutes for the cluster and 5 for the kubelet's certificate.
TIMEOUT_MS: Final = 12 * 60_000
PAUSE_S_MIN: Final = 60
PAUSE_S_MAX: Final = 15 * 60
V1BETA4_SINCE: Final = (1, 31)

_TOKEN = re.compile(r"[a-z0-9]{6}\.[a-z0-9]{16}")
_VERSION = re.compile(rb"v(\d+)\.(\d+)")
# kubeadm's errors for a token whose secret is wrong, or that is not allowed to authenticate. No exit code shows these.
_TOKEN_REFUSED = re.compile(rb"failed to verify JWS signature|: Unauthorized")
# kubeadm prints the same error for an unknown or expired token as for one that is not signed yet.
_TOKEN_UNSIGNED = re.compile(rb"could not find a JWS signature|is invalid for this cluster")
# kubeadm has failed in its first phase, before it writes any file.
_NOTHING_WRITTEN: Final = b"error execution phase preflight"


@dataclass(frozen=True, slots=True, kw_only=True)
class _UnfinishedJoin:
    """A join that bcd began, and that kubeadm did not end with exit code 0.

    The kubelet writes its configuration before the cluster has accepted it, so after such a join that file does
    not prove membership.
    """

    error: str
    own_files: list[str]
    """The `_JOIN_FILES` that did not exist before the join."""
    certificate_ns: int
    """The mtime of the kubelet's certificate after the join, or before it if bcd was stopped. 0: there was none."""
    authority_ns: int | None = None
    """The mtime of the cluster's CA file, which each join writes once. None: bcd has not seen kubeadm exit."""


class KubernetesJoin:
    """The `Unit` that joins the host to a Kubernetes cluster."""

    def __init__(self, parts: UnitParts) -> None:
        self._parts = parts
        self._refused_token_hash = parts.journal.contents.documents.get(REFUSED_DOCUMENT, b"")
        self._path = ":".join(str(parts.root / folder) for folder in PROGRAM_FOLDERS)
        stored = parts.journal.contents.documents.get(_UNFINISHED_DOCUMENT)
        self._unfinished = _UnfinishedJoin(**json.loads(stored)) if stored else None

    async def apply(self, host: messages.HostSection) -> None:
        """Join, unless the host is a member of a cluster."""
        settings = host.k8s_join
        if self._unfinished is not None:
            await asyncio.to_thread(self._clean_up, self._unfinished)
            await self._store_unfinished(None)
        if await asyncio.to_thread(self._is_member, settings):
            return
        kubeadm = await asyncio.to_thread(shutil.which, "kubeadm", path=self._path)
        if kubeadm is None:
            raise SectionFailed("no-kubeadm", f"there is no kubeadm in {self._path}: install it with the kubelet")
        token = (await self._parts.secret(settings.token_ref, "k8s_join")).decode("utf-8-sig", "replace").strip()
        fix = f"put the output of `kubeadm token create` into {settings.token_ref}"
        if not _TOKEN.fullmatch(token):
            raise SectionFailed("bad-secret", f"the secret is not a bootstrap token: {fix}")
        token_hash = hashlib.sha256(f"{settings.api_server} {token}".encode()).digest()
        was_refused_before = token_hash == self._refused_token_hash
        if not was_refused_before:
            if await self._join(kubeadm, settings, token=token):
                return
            self._refused_token_hash = token_hash
            await self._parts.journal.write(PutDocument(REFUSED_DOCUMENT, token_hash))
        raise SectionFailed("token-refused", f"{settings.api_server} has refused the token: {fix}")

    def pause_s(self, host: messages.HostSection, *, failures: int) -> float:
        """Wait longer after each failure, because each attempt asks the control plane for the token."""
        del host
        return min(PAUSE_S_MIN * max(failures, 1), PAUSE_S_MAX)

    def _clean_up(self, join: _UnfinishedJoin) -> None:
        """Remove what a failed join has left, unless the kubelet may run pods or somebody else has begun a join.

        Raises `SectionFailed` if the failed join got as far as a certificate, because only an operator may undo that.
        """
        if self._has_another_join_begun(join):
            return
        cannot_run_pods = not (self._parts.root / KUBELET_CONFIG).exists() or self._lacks_certificate()
        if cannot_run_pods:
            for name in join.own_files:
                (self._parts.root / name).unlink(missing_ok=True)
            return
        certificate_ns = self._mtime_ns(_KUBELET_CERTIFICATE)
        if certificate_ns > 0 and certificate_ns == join.certificate_ns:
            # The certificate is unchanged since the failure. A newer one would mean that the host has joined since.
            fix = "the kubelet has a certificate, so bcd removes nothing: run `kubeadm reset` for another attempt"
            raise SectionFailed("join-failed", f"{fix}; {join.error}")

    def _has_another_join_begun(self, join: _UnfinishedJoin) -> bool:
        """Return whether the CA file, which each join writes once, was written after our kubeadm exited."""
        if join.authority_ns is None:
            return False
        authority_ns = self._mtime_ns(CLUSTER_CA)
        is_missing = authority_ns == 0
        return not is_missing and authority_ns != join.authority_ns

    def _lacks_certificate(self) -> bool:
        """Return whether the kubelet's configuration names a certificate that the cluster has not issued.

        Other installers embed the certificate in the configuration, or keep it elsewhere. Then the result is False.
        """
        try:
            config = (self._parts.root / KUBELET_CONFIG).read_bytes()
            if f" /{_KUBELET_CERTIFICATE}".encode() in config:
                # Raises FileNotFoundError if the certificate is missing. Not `stat`: the link may lead out of `root`.
                (self._parts.root / _KUBELET_CERTIFICATE).lstat()
        except OSError as error:
            return isinstance(error, FileNotFoundError)
        return False

    def _mtime_ns(self, name: Path) -> int:
        """Return a file's mtime, or 0 if it cannot be read."""
        try:
            return (self._parts.root / name).lstat().st_mtime_ns
        except OSError:
            return 0

    def _new_join(self) -> _UnfinishedJoin:
        return _UnfinishedJoin(
            error="bcd was stopped while kubeadm ran",
            own_files=[str(name) for name in _JOIN_FILES if not (self._parts.root / name).exists()],
            certificate_ns=self._mtime_ns(_KUBELET_CERTIFICATE),
        )

    def _with_failure(self, join: _UnfinishedJoin, *, error: str) -> _UnfinishedJoin:
        certificate_ns, authority_ns = self._mtime_ns(_KUBELET_CERTIFICATE), self._mtime_ns(CLUSTER_CA)
        return replace(join, error=error, certificate_ns=certificate_ns, authority_ns=authority_ns)

    async def _store_unfinished(self, join: _UnfinishedJoin | None) -> None:
        """Store the unfinished join in the journal, or clear it with None."""
        document = b"" if join is None else json.dumps(asdict(join)).encode()
        await self._parts.journal.write(PutDocument(_UNFINISHED_DOCUMENT, document))
        self._unfinished = join

    def _is_member(self, settings: messages.KubernetesJoin) -> bool:
        """Return whether the host has joined. Raises `SectionFailed` after half a join, or in another cluster."""
        try:
            (self._parts.root / KUBELET_CONFIG).stat()
        except FileNotFoundError:
            return False
        except PermissionError as error:
            raise SectionFailed("not-permitted", f"bcd may not read {error.filename}: run it as root") from None
        if self._lacks_certificate():
            raise SectionFailed(
                "join-failed",
                "the kubelet has no certificate, and bcd has no record of the join that left it so: finish that join, "
                "or run `kubeadm reset`",
            )
        try:
            authorities = x509.load_pem_x509_certificates((self._parts.root / CLUSTER_CA).read_bytes())
        except OSError, ValueError:
            return True  # other installers keep the CA elsewhere
        installed_hashes = {f"sha256:{spki_sha256(ca)}" for ca in authorities}
        if installed_hashes.isdisjoint(map(str.lower, settings.ca_cert_hashes)):
            raise SectionFailed(
                "other-cluster", "this host is in a cluster with another CA: drain it and run `kubeadm reset`"
            )
        return True

    async def _join(self, kubeadm: str, settings: messages.KubernetesJoin, *, token: str) -> bool:
        """Run `kubeadm join`. False: the token is refused for good. Any other failure raises `SectionFailed`."""
        version_match = _VERSION.match((await self._run(kubeadm, "version", "-o", "short")).stdout)
        # A kubeadm whose version cannot be read gets the newer configuration format.
        version = (int(version_match[1]), int(version_match[2])) if version_match else V1BETA4_SINCE
        config = join_configuration(settings, token=token, version=version)
        secret = token.partition(".")[2].encode()  # the first half is a public id
        join = await asyncio.to_thread(self._new_join)
        await self._store_unfinished(join)
        outcome = await self._run(kubeadm, "join", "--config", "/dev/fd/0", stdin=config, secrets=(secret,))
        if outcome.exit_code == 0 and await asyncio.to_thread(self._is_member, settings):
            await self._store_unfinished(None)
            return True
        ending = "took too long" if outcome.timed_out else f"ended with exit code {outcome.exit_code}"
        stderr = printable(outcome.stderr.decode(errors="replace")) or f"it has not written /{KUBELET_CONFIG}"
        error = f"kubeadm {ending}: {stderr}"
        # kubeadm may wait for minutes in its first phase. Files that appear meanwhile are somebody else's.
        has_written = _NOTHING_WRITTEN not in outcome.stderr
        unfinished = await asyncio.to_thread(self._with_failure, join, error=error) if has_written else None
        await self._store_unfinished(unfinished)
        if _TOKEN_REFUSED.search(outcome.stderr):
            return False
        if _TOKEN_UNSIGNED.search(outcome.stderr):
            raise SectionFailed(
                "token-refused",
                f"{settings.api_server} has no signature for the token: check that kube-controller-manager runs; if "
                f"the token has expired, put the output of `kubeadm token create` into {settings.token_ref}",
            )
        raise SectionFailed("join-failed", error)

    async def _run(self, *argv: str, stdin: bytes = b"", secrets: tuple[bytes, ...] = ()) -> ProgramOutcome:
        try:
            return await self._parts.run_program(
                argv,
                environment={"PATH": self._path},
                timeout_ms=TIMEOUT_MS,
                limit_bytes=2 * KIB,
                keep_last=True,
                stdin=stdin,
                secrets=secrets,
            )
        except OSError as error:
            raise SectionFailed("no-kubeadm", f"{argv[0]} cannot be started: {error.strerror}") from None


def join_configuration(settings: messages.KubernetesJoin, *, token: str, version: tuple[int, int]) -> bytes:
    """Return the JoinConfiguration for a kubeadm of this version. It is JSON, which is valid YAML."""
    is_v1beta4 = version >= V1BETA4_SINCE
    flags = {"node-labels": ",".join(settings.node_labels)} if settings.node_labels else {}
    extra_args = [{"name": name, "value": value} for name, value in flags.items()] if is_v1beta4 else flags
    hashes = [digest.lower() for digest in settings.ca_cert_hashes]
    config = {
        "apiVersion": f"kubeadm.k8s.io/{'v1beta4' if is_v1beta4 else 'v1beta3'}",
        "kind": "JoinConfiguration",
        "discovery": {
            "bootstrapToken": {"apiServerEndpoint": settings.api_server, "token": token, "caCertHashes": hashes}
        },
        "nodeRegistration": {"kubeletExtraArgs": extra_args},
    }
    return json.dumps(config).encode()


UNIT = KubernetesJoin  # `UnitRunner` looks this name up
