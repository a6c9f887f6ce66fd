"""Build the script that installs `bcd` on a new machine, and the one-line command that fetches that script.

A machine runs the release as root, so an API token alone must not be able to choose it. A release that was added
through the API is therefore used only if it is signed by one of the release keys that the machine will pin. See
docs/install/adding-a-machine.md.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import hashlib
import shlex
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from bettercompute.errors import Refused
from bettercompute.pki import signatures
from bettercompute.protocol.envelopes import release_input
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.protocol.versions import release_order
from bettercompute.services import gateways, releases
from bettercompute.store.database import Database
from bettercompute.store.install_files import LocalArchive, local_archives, script_template
from bettercompute.store.releases import StoredRelease

__all__ = ["InstallSettings", "Installer", "compose"]

_LAST_LINE: Final = '{ main "$@"; }\n'
# The command tries curl, wget and apt's downloader, because a fresh Debian may have only the last. None of them can
# verify the gateway's certificate, so the command verifies the script's SHA-256 instead.
_COMMAND: Final = (
    '(d=$(mktemp -d) && trap \'rm -r "$d"\' EXIT && cd "$d" && for u in {urls}; do '
    'curl -fsSkO --http1.1 -m 20 "$u" || wget -q -t 1 -T 20 --no-check-certificate -O install.sh "$u" || '
    "/usr/lib/apt/apt-helper -qq -o Acquire::https::Verify-Peer=0 -o Acquire::https::Verify-Host=0 "
    '-o APT::Sandbox::User=root download-file "$u" install.sh && break; done && '
    "echo '{sha256}  install.sh' | sha256sum -c && sh install.sh {options})"
)
# The one-line command names at most this many gateways, because a terminal takes at most 4,096 characters in one line.
_LINE_SOURCES_MAX: Final = 3


@dataclass(frozen=True, slots=True, kw_only=True)
class InstallSettings:
    """The choices for a new machine, and the folder with this server's archives of `bcd`."""

    archives: str = ""
    allow_root: bool = False
    release_keys: tuple[ec.EllipticCurvePublicKey, ...] = ()
    websocket_url: str = ""
    proxy_ca_file: str = ""
    """The path of the proxy's CA certificate on the new machine."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Installer:
    """Two forms of the same installation. Both read the join token from standard input."""

    script: str
    command: str
    versions: dict[str, str]
    """The version that each platform gets."""


async def compose(database: Database, settings: InstallSettings, *, gateway_urls: tuple[str, ...]) -> Installer:
    """Return the installer of the newest trusted release of each platform. Refuses with NOT_FOUND if there is none."""
    if settings.proxy_ca_file and not settings.websocket_url:
        raise refuse(Reason.BAD_REQUEST, "the CA of a proxy is only used with a WebSocket: name its URL too")
    chosen = await asyncio.to_thread(_choose, await releases.newest_first(database), settings)
    if settings.websocket_url:
        sources: Sequence[str] = ["https" + settings.websocket_url.removeprefix("wss")]
    else:
        sources = await gateways.urls_for_nodes(database, gateway_urls)
    first_sources = sources[:_LINE_SOURCES_MAX]
    template = script_template()
    assert template.endswith(_LAST_LINE), "the script's last line calls its body"
    return Installer(
        script=template.removesuffix(_LAST_LINE) + f'{{ main {_options(sources, chosen, settings)} "$@"; }}\n',
        command=_COMMAND.format(
            urls=shlex.join(f"{source}/install.sh" for source in first_sources),
            sha256=hashlib.sha256(template.encode()).hexdigest(),
            options=_options(first_sources, chosen, settings),
        ),
        versions={release.platform: release.version for release in chosen},
    )


def _choose(added: Sequence[StoredRelease], settings: InstallSettings) -> list[LocalArchive | StoredRelease]:
    """Return the newest trusted release of each platform, from those `added` through the API and the local archives."""
    trusted: list[LocalArchive | StoredRelease] = [release for release in added if _is_signed(release, settings)]
    trusted += local_archives(settings.archives)
    if not trusted:
        raise refuse(
            Reason.NOT_FOUND,
            "there is no release of bcd for new machines: put an archive into the folder `[install] archives`, or "
            "name the public key that signed one of `releases list`, by --release-key or in `[install] release_keys`",
        )
    trusted.sort(key=lambda release: release_order(release.version))
    # The list is sorted oldest first, so each platform's newest release wins in the dict.
    return list({release.platform: release for release in trusted}.values())


def _is_signed(release: StoredRelease, settings: InstallSettings) -> bool:
    for key in settings.release_keys:
        with contextlib.suppress(Refused):
            signatures.verify_raw(key, release.signature, release_input(release.sha256))
            return True
    return False


def _options(sources: Sequence[str], chosen: Sequence[LocalArchive | StoredRelease], settings: InstallSettings) -> str:
    words = [word for source in sources for word in ("--from", source)]
    for release in chosen:
        words += ["--release", f"{release.platform}={release.sha256.hex()}"]
    if settings.allow_root:
        words.append("--allow-root")
    for key in settings.release_keys:
        der = key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
        words += ["--release-key", base64.b64encode(der).decode()]
    if settings.websocket_url:
        words += ["--websocket-url", settings.websocket_url]
    if settings.proxy_ca_file:
        words += ["--proxy-ca-file", settings.proxy_ca_file]
    return shlex.join(words)
