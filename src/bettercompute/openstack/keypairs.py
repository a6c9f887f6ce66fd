"""Key pairs are saved SSH keys."""

from __future__ import annotations

import asyncio
import base64
import hashlib
from concurrent.futures import ThreadPoolExecutor
from typing import Any, ClassVar, Final
from urllib.parse import quote

from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, PublicFormat
from fastapi import APIRouter, Depends, Response

from bettercompute.models.ssh_keys import SshKeyShape
from bettercompute.openstack import refusals
from bettercompute.openstack.bodies import RequestBody
from bettercompute.openstack.cloud import Caller, Cloud, Json
from bettercompute.text.quoting import shown

__all__: list[str] = []

# Clients expect what Nova makes. More bits would take a second of the API's time.
_RSA_BITS: Final = 2048
# One key at a time, so that customers take neither all cores nor the threads that other work needs.
_GENERATOR: Final = ThreadPoolExecutor(max_workers=1, thread_name_prefix="key-pairs")


async def _check_user(cloud: Caller, user_id: str = "") -> None:
    if user_id not in {"", cloud.project_id}:
        raise refusals.unsupported("the key pairs of other users", "leave user_id out")


router = APIRouter(prefix="/compute/v2.1/os-keypairs", dependencies=[Depends(_check_user)])


class _KeyPair(RequestBody):
    fixed: ClassVar[dict[str, tuple[Any, ...]]] = {"type": ("ssh",)}

    name: str
    public_key: str | None = None


class _NewKeyPair(RequestBody):
    keypair: _KeyPair


@router.get("")
async def list_keypairs(cloud: Caller) -> Json:
    """List all keys, of which there are few."""
    return {"keypairs": [{"keypair": _view(key)} for key in await cloud.api.every(SshKeyShape, "ssh-keys")]}


@router.post("")
async def create_keypair(body: _NewKeyPair, cloud: Caller) -> Json:
    """Save a public key, or make a pair, whose private half is only in this answer."""
    name, public_key = body.keypair.name, body.keypair.public_key
    private: Json = {}
    if not name or "/" in name:  # the name must be usable in a URL path
        raise refusals.invalid("a key pair needs a name without a slash: give one")
    # Our native API does not refuse a key that is saved a second time. Two clients would then each think that they own
    # the key, and either might delete it.
    if await _find(cloud, name):
        raise refusals.conflict(f"there is a key pair {shown(name)} already: choose another name, or import it")
    if public_key is None:
        public_key = ""
        # The native API will refuse a read-only or suspended caller, so do not spend time on a key for one.
        if cloud.me.role != "viewer" and not cloud.me.suspended:
            key_pair = await asyncio.get_running_loop().run_in_executor(_GENERATOR, _generate)
            public_key, private["private_key"] = key_pair
    key = await cloud.api.call(SshKeyShape, "POST", "ssh-keys", {"name": name, "public_key": public_key})
    return {"keypair": {**_view(key), "user_id": cloud.project_id, **private}}


@router.get("/{name}")
async def show_keypair(name: str, cloud: Caller) -> Json:
    """Show a key."""
    key = await _require_key(cloud, name)
    # Nova's `id` is an integer. No route looks a key up by it, so the last 7 hex digits of our UUID will do.
    record = {"id": int(key.key_id[-7:], 16), "user_id": cloud.project_id, "deleted": False, "deleted_at": None}
    return {"keypair": {**_view(key), **record, "created_at": f"{key.created_at[:19]}.000000", "updated_at": None}}


@router.delete("/{name}", status_code=202, response_class=Response)
async def delete_keypair(name: str, cloud: Caller) -> None:
    """Remove a key. Servers keep it, and its name."""
    key = await _require_key(cloud, name)
    await cloud.api.send("DELETE", f"ssh-keys/{quote(key.name, safe='')}")


async def _find(cloud: Cloud, name: str) -> SshKeyShape | None:
    return next((key for key in await cloud.api.every(SshKeyShape, "ssh-keys") if key.name == name), None)


async def _require_key(cloud: Cloud, name: str) -> SshKeyShape:
    if (key := await _find(cloud, name)) is None:
        raise refusals.not_found("key pair", name)
    return key


def _generate() -> tuple[str, str]:
    """Return a new public key in OpenSSH's format, and its private key as PEM."""
    key = rsa.generate_private_key(public_exponent=65537, key_size=_RSA_BITS)
    public = key.public_key().public_bytes(Encoding.OpenSSH, PublicFormat.OpenSSH)
    return public.decode(), key.private_bytes(Encoding.PEM, PrivateFormat.TraditionalOpenSSL, NoEncryption()).decode()


def _view(key: SshKeyShape) -> Json:
    words = key.public_key.split()
    data = base64.b64decode(words[words.index(key.type) + 1])
    fingerprint = hashlib.md5(data, usedforsecurity=False).digest().hex(":")
    # Terraform replaces a key pair whose text differs from its file, even by the last line break.
    return {"name": key.name, "public_key": key.original_text, "fingerprint": fingerprint}
