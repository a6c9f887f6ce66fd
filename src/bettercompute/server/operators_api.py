"""Start the operators' API, the web console and the portal in this process.

Its libraries take half of the start time and memory of a process with all roles. Processes without the API do not
import this module.
"""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from dataclasses import fields
from functools import partial
from pathlib import Path
from typing import Any

from cryptography.hazmat.primitives.serialization import Encoding
from prometheus_client import CollectorRegistry

from bettercompute.api.app import create_app
from bettercompute.api.context import ApiContext
from bettercompute.api.finished import POLL_S, FinishedFeed
from bettercompute.api.tunnels import MESSAGE_BYTES_MAX
from bettercompute.console.app import console_routes, portal_routes
from bettercompute.console.brand import Brand, read_logo
from bettercompute.controllers.backup_audits import BackupAuditsController
from bettercompute.controllers.backup_checks import BackupChecksController
from bettercompute.controllers.backup_deletions import BackupDeletionsController
from bettercompute.controllers.image_copies import ImageCopiesController
from bettercompute.controllers.loop import Controller, ControllerSet
from bettercompute.controllers.store_files import StoreFilesController
from bettercompute.controllers.webhooks import WebhooksController
from bettercompute.pki.keyfiles import public_key_from_pem
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.server.config import BrandSection, InstallSection, ServerConfig, WebhooksSection
from bettercompute.server.health import Check
from bettercompute.server.host_checks import make_doctor
from bettercompute.server.http import HttpServer, listen
from bettercompute.server.joining import JoinParts, join_endpoint
from bettercompute.server.keys import read_certificates
from bettercompute.server.service_context import service_context
from bettercompute.server.single_sign_on import single_sign_on
from bettercompute.server.web_tls import configured_tls
from bettercompute.services.context import ServiceContext
from bettercompute.services.install_script import InstallSettings
from bettercompute.services.provision import ProvisionService
from bettercompute.services.rotation import RotationService
from bettercompute.services.tunnel_recording import prepare_folder
from bettercompute.services.tunnel_relay import TunnelRelay
from bettercompute.services.tunnels import TunnelService
from bettercompute.services.webhooks.receiver import Egress
from bettercompute.services.webhooks.service import WebhookService
from bettercompute.store import channels
from bettercompute.store.signing import Signing
from bettercompute.system import environment
from bettercompute.world import World

# A request is lost if it arrives just as we close an idle connection, so the client must close first. Common clients
# and proxies do that after one to ten minutes.
_IDLE_S = 620


def start_api(
    stack: contextlib.AsyncExitStack,
    config: ServerConfig,
    *,
    joining: JoinParts,
    dsn: str,
    registry: CollectorRegistry,
    signing: Signing | None,
    world: World,
    relay: TunnelRelay | None = None,
    liveness_checks: Sequence[Check] = (),
) -> str:
    """Serve the API until the stack is closed, and return its address. Raises `Refused` if the port is taken.

    `joining` holds what the services for nodes use too: the database pool, the keys and the secret store.
    `relay` connects tunnels to the nodes. None: no tunnel can be opened here.
    """
    keys, installation = joining.keys, joining.installation
    # This feed wakes waiting requests when a command has finished or an event is published.
    finished = FinishedFeed(dsn, world=world)
    services = service_context(
        config,
        database=joining.database,
        signing=signing,
        world=world,
        store_client=joining.store_client,
        open_store=joining.open_store,
    )
    context = ApiContext(
        **{field.name: getattr(services, field.name) for field in fields(services)},  # it extends `ServiceContext`
        finished=finished,
        registry=registry,
        doctor=make_doctor(
            config,
            database=joining.database,
            dsn=dsn,
            signs=installation.command_signing,
            world=world,
            gateway_urls=installation.gateway_urls,
            store_client=joining.store_client,
            open_store=joining.open_store,
        ),
        join_endpoint=join_endpoint(installation, keys),
        provisioner=ProvisionService(joining.database, keys=keys, installation=installation, world=world),
        site=config.pki.site,
        trust=RotationService(
            joining.database,
            keys=keys.read,
            installation=installation,
            signing=signing,
            world=world,
        ),
        tunnels=_tunnels(config, services, relay=relay),
        secrets=joining.secrets,
        tokens=joining.tokens,
        node_link=config.console.node_link,
        single_sign_on=single_sign_on(config.oidc, services),
        install=_install_settings(config.install),
        webhook_egress=_webhook_egress(config.webhooks),
        liveness_checks=liveness_checks,
        openstack_region=config.api.openstack_region if config.api.openstack else None,
        portal_token_days=config.api.portal_token_days,
        public_url=config.api.public_url,
    )
    app = create_app(context)
    app.router.routes.extend([*console_routes(), *portal_routes(_brand(config.brand))])
    section = config.api
    tls = configured_tls("api", certificate=section.certificate, key=section.key) if section.certificate else None
    server = HttpServer(
        app,
        listener=listen(section.host, section.port, purpose="api"),
        tls=tls,
        websocket_bytes_max=MESSAGE_BYTES_MAX,
        idle_s=_IDLE_S,
    )
    finished.start()
    stack.push_async_callback(finished.stop)
    stack.push_async_callback(server.stop)
    if context.tunnels is not None:
        context.tunnels.start()
        stack.push_async_callback(context.tunnels.stop)
    _start_storage_controllers(stack, services, joining, world=world)
    if joining.secrets is not None:
        webhooks = WebhookService(context=services, secrets=joining.secrets, egress=context.webhook_egress)
        _start_webhooks(stack, webhooks, finished)
    return server.url


def read_named_files(config: ServerConfig) -> None:
    """Read what `start_api` would read of [brand], [install] and [webhooks]. Raises `Refused` as it does."""
    _brand(config.brand)
    _install_settings(config.install)
    _webhook_egress(config.webhooks)


def _brand(section: BrandSection) -> Brand:
    try:
        logo = read_logo(Path(section.logo)) if section.logo else None
    except ValueError as error:
        raise refuse(Reason.INVALID_CONFIG, f"brand.logo = {section.logo!r}: {error}") from None
    return Brand(**dict[str, Any](section.model_dump(), logo=logo))


def _webhook_egress(section: WebhooksSection) -> Egress:
    authorities = read_certificates(section.ca_file, key="webhooks.ca_file", skip_damaged=False)
    return Egress(
        allow_loopback=section.allow_loopback,
        ca_der=b"".join(
            authority if isinstance(authority, bytes) else authority.public_bytes(Encoding.DER)
            for authority in authorities
        ),
        environment=environment(),
    )


def _start_storage_controllers(
    stack: contextlib.AsyncExitStack, services: ServiceContext, joining: JoinParts, *, world: World
) -> None:
    """Start the controllers that need the backup storage's credentials, which only the secret broker can read."""
    if joining.broker is None:
        return
    storage_controllers: list[Controller] = [
        BackupChecksController(services),  # confirms that a new upload is in the storage
        BackupAuditsController(services),  # checks each needed backup again once a day
        BackupDeletionsController(services),
        ImageCopiesController(services),
    ]
    if (store := services.backup_store) is not None:
        storage_controllers.append(
            StoreFilesController(joining.database, store=store, authorization=joining.broker.store_authorization)
        )
    controllers = ControllerSet(storage_controllers, world=world)
    controllers.start()
    stack.push_async_callback(controllers.stop)


def _start_webhooks(stack: contextlib.AsyncExitStack, service: WebhookService, finished: FinishedFeed) -> None:
    world = service.context.world
    controller = WebhooksController(
        service,
        holder=f"api-{world.ids.random_bytes(4).hex()}",
        more_events=partial(finished.wait, timeout_s=POLL_S, channel=channels.STREAM),
    )
    controllers = ControllerSet([controller], world=world)
    controllers.start()
    # The stack runs these in reverse: it stops the loop, and then the controller's senders and leader lease.
    stack.push_async_callback(controller.stop)
    stack.push_async_callback(controllers.stop)


def _install_settings(section: InstallSection) -> InstallSettings:
    try:
        keys = tuple(public_key_from_pem(Path(path).read_bytes(), name=path) for path in section.release_keys)
    except OSError as error:
        problem = f"install.release_keys: {error.filename} cannot be read: {error.strerror}"
        raise refuse(Reason.INVALID_CONFIG, f"{problem}; name the .pub file of `releases keygen`") from None
    return InstallSettings(**dict[str, Any](section.model_dump(), release_keys=keys))


def _tunnels(config: ServerConfig, services: ServiceContext, *, relay: TunnelRelay | None) -> TunnelService | None:
    if relay is None:
        return None
    recordings = Path(config.tunnels.recordings) if config.tunnels.recordings else None
    if recordings is not None:
        prepare_folder(recordings)
    return TunnelService(services, relay=relay, recordings=recordings)
