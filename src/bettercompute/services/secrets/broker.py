"""Give a node a secret only if its signed spec, or a signed command that it is running, refers to that secret.

The request comes through a gateway, which may be compromised and can change command states in the database. So the
broker itself verifies the node's signature, the command's signature and its deadlines. The answer is signed, and
encrypted (sealed) to a one-use key in the node's request. See
docs/internals/fleet-design.md, "How a secret reaches a node".

A request's `ref` is the *reference* that names the secret. It is *bound* if the node's spec or command contains it. A
request for an instance has an `allocation_id`, which identifies that instance's stay on the host. A request for a
command has the command's id in `step_id`, and its batch's id in `workflow_id`.

`SecretStore` holds the secrets. Any other *store* is backup storage: the *configured* one of `[instances] store_url`,
or one that was *added* through the API. The package `bettercompute.store` is the database.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Final

import structlog

from bettercompute.delivery.commands import IN_FLIGHT
from bettercompute.errors import BetterComputeError, Refused
from bettercompute.pki import intent, jwe, trust
from bettercompute.pki.tickets import read_point
from bettercompute.protocol import messages, pool_probes
from bettercompute.protocol.envelopes import secret_request_input
from bettercompute.protocol.frames import decode_message
from bettercompute.protocol.kinds import KINDS, CommandKind, unpack_payload
from bettercompute.protocol.limits import MAX_COMMAND_BODY_BYTES
from bettercompute.protocol.references import (
    BACKUP_PREFIX,
    DISCOVERY_REF,
    DISCOVERY_STEP,
    HOST_SECRET_FIELDS,
    IMAGE_PREFIX,
    references_in,
)
from bettercompute.protocol.statuses import Reason
from bettercompute.services.node_signatures import check_node_signature
from bettercompute.services.secrets import one_use, pool_keys
from bettercompute.services.secrets.backups import BackupSecrets
from bettercompute.services.secrets.errors import NoSecret, SecretError
from bettercompute.services.secrets.references import (
    MACHINE_PREFIX,
    STORED_SCHEME,
    EnvironmentReference,
    Reference,
    StoredReference,
    VaultReference,
    instance_prefix,
    parse_reference,
)
from bettercompute.services.secrets.rules import check_no_login_of_store, check_node_access, check_not_of_store
from bettercompute.services.secrets.stored import VALUE_BYTES_MAX, SecretStore
from bettercompute.services.secrets.vault import Vault
from bettercompute.services.signed_specs import verified_spec
from bettercompute.services.store_addresses import Signer
from bettercompute.store import backups, commands, controller_runs, store_files
from bettercompute.store import stores as added_stores
from bettercompute.store import trust as stored_trust
from bettercompute.store.database import Database
from bettercompute.store.signing import Signing
from bettercompute.vms.backups import backup_chains
from bettercompute.vms.backups import backup_store as backup_storage
from bettercompute.vms.images import image_copies

log = structlog.get_logger("bettercompute.secrets")

ANSWER_LIFETIME_MS: Final = 60_000


class SecretBroker:
    """Verifies and answers secret requests. Each API process has one instance."""

    def __init__(
        self,
        database: Database,
        *,
        store: SecretStore,
        vault: Vault | None,
        environment: Mapping[str, str],
        signing: Callable[[], Signing],
        allowed_references: Sequence[str] = (),
        backup_store: backup_storage.Store | None = None,
        discovery_string: Callable[[], Awaitable[str]] | None = None,
    ) -> None:
        """`signing` is called for each answer: a process that sends no secret needs no worker key."""
        self._signing = signing
        self._allowed_references = allowed_references
        self._database = database
        self._secrets = store
        self._vault = vault
        self._environment = environment
        self._configured_storage = backup_store
        self._discovery_string = discovery_string

    async def answer(self, request: messages.SecretRequest, node_id: str) -> messages.SecretResponse:
        """Return the value, sealed to the request's key, or why there is none."""
        response = messages.SecretResponse(request_id=request.request_id)
        try:
            now_ms = await controller_runs.now_ms(self._database)
            value = await self._entitled_value(request, node_id=node_id, now_ms=now_ms)
            signer = await self._signing().signer(self._database)
            response.jwe = _seal(request, value, signer=signer, now_ms=now_ms)
        except NoSecret as refusal:
            log.warning("no secret", node_id=node_id, ref=request.ref, error=refusal.error.value, why=refusal.why)
            response.error = refusal.error
        except BetterComputeError as error:
            log.warning("no secret", node_id=node_id, ref=request.ref, error="unavailable", why=error.message)
            response.error = SecretError.UNAVAILABLE
        else:
            log.info("secret sent", node_id=node_id, ref=request.ref, command_id=request.step_id)
        return response

    async def store_authorization(self) -> bytes:
        """Return the header `Authorization` for the backup store. Empty: it needs none. Raises `NoSecret`."""
        if self._configured_storage is None or not (text := self._configured_storage.authorization):
            return b""
        header = backup_storage.header_of(await self._value(parse_reference(text)))
        if header is None:
            raise NoSecret(SecretError.UNAVAILABLE, f"{text} must be one line: USER:PASSWORD, or `Bearer TOKEN`")
        return header

    async def store_login(self, store: backup_storage.Store) -> bytes:
        """Return the value of a store's secret. Empty: it has none. Raises `NoSecret`."""
        return await self._value(parse_reference(store.authorization)) if store.authorization else b""

    async def _entitled_value(self, request: messages.SecretRequest, *, node_id: str, now_ms: int) -> bytes:
        """Return the value, if its reference is in the node's signed spec or in one of its signed, running commands."""
        try:
            await check_node_signature(
                self._database, request.node_sig, secret_request_input(request), node_id=node_id, now_ms=now_ms
            )
        except Refused as refused:
            raise NoSecret(SecretError.NOT_BOUND, f"the node did not sign this request: {refused.message}") from refused
        if request.ref == backup_storage.AUTHORIZATION_REF:
            await self._check_needs_storage_login(request, node_id=node_id, now_ms=now_ms)
            return await self.store_authorization()
        if request.ref.startswith(BACKUP_PREFIX):
            return (await self._backup_access(request, node_id=node_id, now_ms=now_ms)).SerializeToString()
        if request.ref.startswith(pool_keys.REFERENCE_PREFIX):
            return await pool_keys.decrypt_disk_key(self._database, self._secrets, request, node_id=node_id)
        if request.ref.startswith(pool_probes.REFERENCE_PREFIX):
            return await pool_keys.decrypt_probe_key(self._database, self._secrets, request.ref, node_id=node_id)
        if request.step_id == DISCOVERY_STEP:
            return await self._join_string(request, node_id=node_id, now_ms=now_ms)
        reference = await self._entitled_reference(request, node_id=node_id, now_ms=now_ms)
        try:
            # A spec or a command may have named the secret before it became the login of backup storage.
            check_not_of_store([request.ref], self._configured_storage)
            await check_no_login_of_store(self._database, [request.ref])  # every added storage
        except Refused as refused:
            raise NoSecret(SecretError.ACCESS_DENIED, refused.message) from refused
        return await self._value(reference)

    async def _backup_access(
        self, request: messages.SecretRequest, *, node_id: str, now_ms: int
    ) -> messages.BackupAccess:
        """Return the URLs or keys for files in backup storage, if the host may have them.

        A host may read the images of one of its instances, read the backups that such an instance is made from, or
        verify or write the backup that a running command names.
        """

        async def signer_of(name: str) -> tuple[backup_storage.Store, Signer]:
            if (store := await added_stores.named(self._database, name, configured=self._configured_storage)) is None:
                raise NoSecret(SecretError.NOT_FOUND, "this process has no `[instances] store_url`")
            # Without signed URLs the host gets the password itself, so it must be allowed that secret.
            if store.authorization and not store.is_signed:
                await self._check_access(store.authorization, node_id=node_id, allowed=[store.authorization])
            return store, Signer(store, await self.store_login(store), now_ms=now_ms)

        answers = BackupSecrets(self._database, keys=self._secrets, signer_of=signer_of)
        if request.ref.startswith(IMAGE_PREFIX):
            # An instance's image. A host can report any spec, but the hash of a private image cannot be guessed.
            wanted = await self._images_in_spec(request, node_id=node_id, now_ms=now_ms)
            return await answers.for_image(request.ref, [image_copies.hash_from_url(image.url) for image in wanted])
        if request.allocation_id:
            # An instance's backup. The controller copies specs that a host reports into the database, so a spec alone
            # proves nothing. The host must also be recorded among the backup's readers.
            urls = await self._backups_in_spec(request, node_id=node_id, now_ms=now_ms)
            found = await backups.get_many(self._database, sorted({backup_chains.id_in(url) for url in urls}))
            readable_ids = [backup_id for backup_id, backup in found.items() if node_id in backup.readers]
            return await answers.for_reader(request.ref, readable_ids)
        # A command's backup. The command must name the backup storage's login, rather than the requested reference.
        _, payload = await self._entitling_command(
            request, node_id=node_id, now_ms=now_ms, ref=backup_storage.AUTHORIZATION_REF
        )
        if isinstance(payload, messages.InstanceVerifyPayload):
            return await answers.for_reader(request.ref, [payload.backup_id], verifies=True)
        if isinstance(payload, messages.InstanceSnapshotPayload):
            return await answers.for_writer(request.ref, payload.backup)
        raise NoSecret(SecretError.NOT_BOUND, f"command {request.step_id} is about no backup")

    async def _backups_in_spec(self, request: messages.SecretRequest, *, node_id: str, now_ms: int) -> list[str]:
        """Return the URLs of the backups that the request's allocation is made from."""
        named = await self._images_in_spec(request, node_id=node_id, now_ms=now_ms)
        # An image that needs the backup storage's login is a backup or a template.
        return [image.url for image in named if image.authorization_ref == backup_storage.AUTHORIZATION_REF]

    async def _images_in_spec(
        self, request: messages.SecretRequest, *, node_id: str, now_ms: int
    ) -> list[messages.InstanceImage]:
        return [
            image
            for spec in (await self._spec(node_id=node_id, now_ms=now_ms)).instances.instances
            if spec.allocation_id == request.allocation_id
            # An instance spec that an operator wrote by hand has no `changed_at_ms`.
            and spec.changed_at_ms > 0
            and spec.state != messages.INSTANCE_STATE_DELETED
            for image in backup_storage.images_of(spec)
        ]

    async def _join_string(self, request: messages.SecretRequest, *, node_id: str, now_ms: int) -> bytes:
        """Return a new join string, with which a discovery ramdisk joins the fleet.

        The requesting site agent's spec must have an unexpired network boot entry for the request's workflow.
        """
        section = messages.site.SiteSpec()
        (await self._spec(node_id=node_id, now_ms=now_ms)).site.Unpack(section)
        has_boot_entry = request.ref == DISCOVERY_REF and any(
            (entry.workflow_id, entry.token_ref) == (request.workflow_id, request.ref) and now_ms < entry.not_after_ms
            for entry in section.boot_entries
        )
        if not has_boot_entry:
            raise NoSecret(SecretError.NOT_BOUND, f"workflow {request.workflow_id[:64]} has no boot entry at this node")
        if self._discovery_string is None:
            raise NoSecret(SecretError.UNAVAILABLE, "this process makes no join strings")
        return (await self._discovery_string()).encode()

    async def _entitled_reference(self, request: messages.SecretRequest, *, node_id: str, now_ms: int) -> Reference:
        """Return the parsed reference if an instance, the section `host` or a command entitles the node to it."""
        if request.allocation_id:
            return _instance_reference(request, await self._spec(node_id=node_id, now_ms=now_ms))
        # Fixed workflow and step ids mark a request for a field of the spec's section `host`. Any other ids name
        # a batch and a command.
        host_field = next(
            (name for name, step in HOST_SECRET_FIELDS.items() if step == (request.workflow_id, request.step_id)), None
        )
        if host_field is not None:
            await self._check_ref_in_host_section(request.ref, host_field=host_field, node_id=node_id, now_ms=now_ms)
            return parse_reference(request.ref)
        kind, _ = await self._entitling_command(request, node_id=node_id, now_ms=now_ms)
        if kind.internal:
            # Commands that the control plane itself creates may read machine secrets and one-use secrets, whose
            # reserved names `parse_reference` would refuse.
            if request.ref.startswith((STORED_SCHEME + MACHINE_PREFIX, STORED_SCHEME + one_use.PREFIX)):
                return StoredReference(request.ref.removeprefix(STORED_SCHEME))
        else:
            # Check again: while the command waited, the labels that limit the secret to some nodes may have changed,
            # or the secret may have become the password of a BMC.
            await self._check_access(request.ref, node_id=node_id, allowed=[request.ref])
        return parse_reference(request.ref)

    async def _check_needs_storage_login(self, request: messages.SecretRequest, *, node_id: str, now_ms: int) -> None:
        """Refuse unless the host is to upload or download a file that the control plane has put into the store.

        The controller copies specs that a host reports into the database, so a spec alone proves nothing. Knowing the
        name of a recorded file is proof, because nobody can guess it.
        """
        if request.allocation_id:
            urls = await self._backups_in_spec(request, node_id=node_id, now_ms=now_ms)
        else:
            _, payload = await self._entitling_command(request, node_id=node_id, now_ms=now_ms)
            urls = [payload.url] if isinstance(payload, messages.InstanceSnapshotPayload) else []
        store = self._configured_storage
        if store is None or not all(map(store.holds, urls)):
            raise NoSecret(SecretError.NOT_BOUND, "an address is not in the `[instances] store_url` of this process")
        if not await store_files.known(self._database, [backup_storage.file_of(url) for url in urls]):
            raise NoSecret(
                SecretError.NOT_BOUND, "the host has no file to upload to the backup storage, or to download"
            )
        if store.authorization:
            await self._check_access(store.authorization, node_id=node_id, allowed=[store.authorization])

    async def _spec(self, *, node_id: str, now_ms: int) -> messages.NodeSpec:
        try:
            return await verified_spec(self._database, node_id=node_id, now_ms=now_ms)
        except Refused as refused:
            raise NoSecret(SecretError.NOT_BOUND, f"the node's spec: {refused.message}") from refused

    async def _check_ref_in_host_section(self, ref: str, *, host_field: str, node_id: str, now_ms: int) -> None:
        spec = await self._spec(node_id=node_id, now_ms=now_ms)
        if ref not in references_in(getattr(spec.host, host_field)):
            raise NoSecret(SecretError.NOT_BOUND, f"host.{host_field} of the node's spec does not name this reference")
        # A spec lasts for years: even `[secrets] allow` may have changed since it was signed.
        await self._check_access(ref, node_id=node_id, allowed=self._allowed_references)

    async def _check_access(self, ref: str, *, node_id: str, allowed: Sequence[str]) -> None:
        """Refuse a reference that the node may not get. `allowed=[ref]` skips the patterns of `[secrets] allow`."""
        try:
            await check_node_access(self._database, [ref], node_ids=[node_id], allowed=allowed)
        except Refused as refused:
            error = SecretError.NOT_FOUND if refused.reason == Reason.NOT_FOUND else SecretError.ACCESS_DENIED
            raise NoSecret(error, refused.message) from refused

    async def _entitling_command(
        self, request: messages.SecretRequest, *, node_id: str, now_ms: int, ref: str = ""
    ) -> tuple[CommandKind, messages.ProtoMessage]:
        """Return the kind and payload of the request's command, or raise `NoSecret`.

        The command must be signed and running, and must contain the reference `ref`, which defaults to the request's.
        """
        command = await commands.get(self._database, command_id=request.step_id)
        signed = await commands.signed_body(self._database, command_id=request.step_id)
        if command is None or signed is None or signed.node_id != node_id or command.batch_id != request.workflow_id:
            raise NoSecret(SecretError.NOT_BOUND, f"{request.step_id[:64]} is not a command of this node and batch")
        if command.state not in IN_FLIGHT:
            raise NoSecret(SecretError.NOT_BOUND, f"command {request.step_id} is {command.state.name.lower()}")
        body = await self._verified_command_body(signed, now_ms=now_ms)
        if (body.command_id, body.node_id) != (request.step_id, node_id):
            raise NoSecret(SecretError.NOT_BOUND, f"command {request.step_id} is not what was signed")
        if now_ms > body.not_after_ms + body.timeout_ms:
            raise NoSecret(SecretError.NOT_BOUND, f"command {request.step_id} is past its deadline")
        payload = unpack_payload(KINDS[body.kind], body)
        if (ref or request.ref) not in references_in(payload):
            raise NoSecret(SecretError.NOT_BOUND, f"command {request.step_id} does not name this reference")
        return KINDS[body.kind], payload

    async def _verified_command_body(self, signed: commands.SignedBody, *, now_ms: int) -> messages.CommandBody:
        bundle = await stored_trust.current(self._database)
        roots = () if bundle is None else trust.read_own(bundle.signed_bundle).content.command_roots
        if not roots or signed.signature is None:
            raise NoSecret(SecretError.NOT_BOUND, "the command is not signed")
        body = decode_message(messages.CommandBody, signed.body, limit=MAX_COMMAND_BODY_BYTES)
        command = messages.Command(body=signed.body, signature=messages.Signature.FromString(signed.signature))
        try:
            intent.check_command(command, body, roots=roots, now_ms=now_ms)
        except Refused as refused:
            raise NoSecret(SecretError.NOT_BOUND, f"the command's signature: {refused.message}") from refused
        return body

    async def _value(self, reference: Reference) -> bytes:
        value = await self._resolve(reference)
        if len(value) > VALUE_BYTES_MAX:
            raise NoSecret(SecretError.UNAVAILABLE, f"it has {len(value)} bytes, the limit is {VALUE_BYTES_MAX}")
        return value

    async def _resolve(self, reference: Reference) -> bytes:
        if isinstance(reference, VaultReference):
            if self._vault is None:
                raise NoSecret(SecretError.UNAVAILABLE, "no Vault is configured: set [secrets.vault] address")
            return await self._vault.read(reference)
        if isinstance(reference, EnvironmentReference):
            text = self._environment.get(reference.name)
            if text is None:
                raise NoSecret(SecretError.NOT_FOUND, f"the environment of this API process has no {reference.name}")
            return text.encode(errors="surrogateescape")
        if reference.name.startswith(one_use.PREFIX):
            value = await one_use.take(self._database, self._secrets, name=reference.name)
        else:
            value = await self._secrets.value(self._database, name=reference.name)
        if value is None:
            raise NoSecret(SecretError.NOT_FOUND, f"there is no secret {reference.name}")
        return value


def _instance_reference(request: messages.SecretRequest, spec: messages.NodeSpec) -> StoredReference:
    """Return the reference, if the spec of the request's allocation contains it and the secret is that instance's.

    The spec alone is not enough. Operators can write instance specs by hand, though without `changed_at_ms`, and the
    controller adopts the specs that a host reports. Neither may give access to another instance's secret.
    """
    for instance in spec.instances.instances:
        own_prefixes = (STORED_SCHEME + instance_prefix(instance.instance_id), one_use.prefix_of(instance.instance_id))
        if (
            instance.allocation_id == request.allocation_id
            and instance.changed_at_ms > 0
            and request.ref in references_in(instance)
            and request.ref.startswith(own_prefixes)
            # An instance with the id `A.password` could otherwise match secrets of the instance `A` by prefix.
            and "." not in instance.instance_id
        ):
            return StoredReference(request.ref.removeprefix(STORED_SCHEME))
    raise NoSecret(
        SecretError.NOT_BOUND, f"allocation {request.allocation_id[:64]} of the node's spec has no such secret"
    )


def _seal(request: messages.SecretRequest, value: bytes, *, signer: intent.IntentSigner, now_ms: int) -> str:
    try:
        recipient = read_point(request.epk)
    except ValueError as error:
        raise NoSecret(SecretError.NOT_BOUND, f"the request's one-use key: {error}") from error
    claims = {
        "ref": request.ref,
        "request_id": request.request_id,
        "value": jwe.base64url(value),
        "signature": jwe.base64url(signer.sign_secret(request, value)),
    }
    return jwe.seal(recipient, jwe.SECRET, claims, now_ms=now_ms, lifetime_ms=ANSWER_LIFETIME_MS)
