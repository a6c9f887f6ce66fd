"""Start the operators' API and the web console in this process.

Its libraries take half of the start time and memory of a process with all roles. Processes without the API do not
import this module.
"""

from __future__ import annotations

import contextlib
from dataclasses import fields
from pathlib import Path

from prometheus_client import CollectorRegistry

from bettercompute.api.app import create_app
from bettercompute.api.context import ApiContext
from bettercompute.api.finished import FinishedFeed
from bettercompute.api.tunnels import MESSAGE_BYTES_MAX
from bettercompute.console.app import console_routes
from bettercompute.controllers.loop import ControllerSet
from bettercompute.controllers.store_files import StoreFilesController
from bettercompute.pki.keyfiles import public_key_from_pem
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.server.config import InstallSection, ServerConfig
from bettercompute.server.host_checks import make_doctor
from bettercompute.server.http import HttpServer, listen
from bettercompute.server.joining import JoinParts, join_endpoint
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
from bettercompute.store.signing import Signing
from bettercompute.world import World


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
) -> str:
    """Serve the API until the stack is closed, and return its address. Raises `Refused` if the port is taken.

    `relay` connects tunnels to the nodes. None: no tunnel can be opened here.
    """
    keys, installation = joining.keys, joining.installation
    finished = FinishedFeed(dsn, world=world)
    services = service_context(config, database=joining.database, signing=signing, world=world)
    context = ApiContext(
        **{field.name: getattr(services, field.name) for field in fields(services)},
        finished=finished,
        registry=registry,
        doctor=make_doctor(
            config,
            database=joining.database,
            dsn=dsn,
            signs=installation.command_signing,
            world=world,
            gateway_urls=installation.gateway_urls,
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
    )
    app = create_app(context)
    app.router.routes.extend(console_routes())
    section = config.api
    tls = configured_tls("api", certificate=section.certificate, key=section.key) if section.certificate else None
    server = HttpServer(
        app,
        listener=listen(section.host, section.port, purpose="api"),
        tls=tls,
        websocket_bytes_max=MESSAGE_BYTES_MAX,
    )
    finished.start()
    stack.push_async_callback(finished.stop)
    stack.push_async_callback(server.stop)
    if context.tunnels is not None:
        context.tunnels.start()
        stack.push_async_callback(context.tunnels.stop)
    if services.backup_store is not None and joining.broker is not None:
        deleter = StoreFilesController(
            joining.database, store=services.backup_store, authorization=joining.broker.store_authorization
        )
        controllers = ControllerSet([deleter], world=world)
        controllers.start()
        stack.push_async_callback(controllers.stop)
    return server.url


def _install_settings(section: InstallSection) -> InstallSettings:
    try:
        keys = tuple(public_key_from_pem(Path(path).read_bytes(), name=path) for path in section.release_keys)
    except OSError as error:
        problem = f"install.release_keys: {error.filename} cannot be read: {error.strerror}"
        raise refuse(Reason.INVALID_CONFIG, f"{problem}; name the .pub file of `releases keygen`") from None
    return InstallSettings(**section.model_dump() | {"release_keys": keys})


def _tunnels(config: ServerConfig, services: ServiceContext, *, relay: TunnelRelay | None) -> TunnelService | None:
    if relay is None:
        return None
    recordings = Path(config.tunnels.recordings) if config.tunnels.recordings else None
    if recordings is not None:
        prepare_folder(recordings)
    return TunnelService(services, relay=relay, recordings=recordings)
