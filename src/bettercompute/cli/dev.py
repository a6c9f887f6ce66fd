"""`better-compute dev`: run the whole product on this machine, starting with a short demo.

The *stack* is all that `dev` starts: PostgreSQL, the control plane and the nodes. The demo refreshes each node's
inventory and prints it. The *showcase* is the sample data of `--showcase`. The *rack* is a set of simulated bare-metal
machines with their site agent. `Hosting` holds the nodes' settings for instances and GPUs.
"""

from __future__ import annotations

import asyncio
import contextlib
import shlex
import time
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from bettercompute.cli import dev_pool, output, showcase, showcase_portal
from bettercompute.cli.client import ApiClient, path_of
from bettercompute.cli.hardware import describe_bytes, describe_cpu, describe_disk
from bettercompute.cli.instances import dev as guests
from bettercompute.cli.options import Json
from bettercompute.cli.run import wait_for_batch
from bettercompute.cli.signals import interrupt_by_signals, stop_event
from bettercompute.errors import Unavailable

if TYPE_CHECKING:
    from bettercompute.server.config import ServerConfig
    from bettercompute.server.dev import DevStack
    from bettercompute.server.dev_instances import Hosting
    from bettercompute.testing.rack.rack import Rack

CONNECT_S = 60.0
POLL_S = 0.2


def dev(
    folder: Annotated[
        Path | None, typer.Option("--dir", help="Keep all state here and reuse it next time. Default: temporary.")
    ] = None,
    nodes: Annotated[int, typer.Option(help="Real nodes to run on this host.", min=0, max=50)] = 0,
    once: Annotated[bool, typer.Option(help="Exit after the demo.")] = False,
    json: Json = False,
    config: Annotated[
        Path | None,
        typer.Option(
            help="Take secrets, identity, tpm, cloud, console, brand, tunnels, worker, instances and api.openstack "
            "from this file."
        ),
    ] = None,
    runtime: Annotated[
        str | None,
        typer.Option(
            metavar="files|libvirt-kvm",
            help="Let the nodes, at least one, host instances. files simulates them; libvirt-kvm needs root.",
        ),
    ] = None,
    accelerator: Annotated[
        str | None, typer.Option(metavar="kvm|tcg", help="tcg emulates the CPU, for a machine without KVM.")
    ] = None,
    instances: Annotated[int, typer.Option(help="Start with this many simulated instances.", min=0, max=50)] = 0,
    gpus: Annotated[
        int, typer.Option(help="Give the nodes, at least one, this many simulated GPUs to book.", min=0, max=64)
    ] = 0,
    machines: Annotated[
        int, typer.Option(help="Run a site agent and this many simulated machines to deploy.", min=0, max=50)
    ] = 0,
    with_showcase: Annotated[
        bool, typer.Option("--showcase", help="Start with a customer, and simulated instances, GPUs and machines.")
    ] = False,
    pool: Annotated[
        str | None,
        typer.Option(metavar="NAME", help="Run a storage agent, and give the nodes this simulated storage pool."),
    ] = None,
    gateway_process: Annotated[
        bool,
        typer.Option("--gateway-process", help="Run the gateway in its own process, with its id in DIR/gateway-1.pid."),
    ] = False,
) -> None:
    """Run database, control plane and nodes on this machine until Ctrl-C."""
    if with_showcase:
        from bettercompute.testing.rack.programs import missing_packages

        nodes = max(nodes, 3)
        runtime = runtime or guests.SIMULATED_RUNTIME
        instances = instances or 2
        gpus = gpus or 4
        machines = machines or (0 if missing_packages() else 2)  # simulated machines need programs of this host
        pool = pool or ("demo" if runtime == guests.SIMULATED_RUNTIME else None)
    guests.check_options(runtime=runtime, accelerator=accelerator, nodes=nodes, instances=instances, gpus=gpus)
    dev_pool.check_option(pool, runtime=runtime)
    options = _Options(
        folder=folder,
        nodes=max(nodes, 1) if runtime or gpus else nodes,
        once=once,
        json=json,
        runtime=runtime,
        accelerator=accelerator,
        instances=instances,
        gpus=gpus,
        machines=machines,
        showcase=with_showcase,
        pool=pool,
        gateway_process=gateway_process,
    )
    output.run(lambda: _dev(options, config=config))


@dataclass(frozen=True, slots=True, kw_only=True)
class _Options:
    folder: Path | None
    nodes: int
    once: bool
    json: bool
    runtime: str | None
    accelerator: str | None
    instances: int
    gpus: int
    machines: int
    showcase: bool = False
    pool: str | None = None
    gateway_process: bool = False

    @property
    def prepares_hosts(self) -> bool:
        """Return whether the nodes offer instances or GPUs."""
        return bool(self.runtime or self.gpus)

    @property
    def shows_portal(self) -> bool:
        """Return whether to fill the customer portal with sample data, whose images work only on simulated hosts."""
        return self.showcase and self.runtime == guests.SIMULATED_RUNTIME


def _dev(options: _Options, *, config: Path | None) -> None:
    import uvloop

    from bettercompute.server.config import ApiSection, BrandSection, load
    from bettercompute.server.dev import dev_database, dev_folder
    from bettercompute.server.dev_instances import hosting_of
    from bettercompute.server.logs import configure

    if options.machines:
        from bettercompute.testing.rack.programs import check_programs

        check_programs()
    user_config = load(config)
    configure(level="warning")
    # A signal must trigger cleanup even before the event loop has installed its handlers.
    interrupt_by_signals()
    began_at = time.monotonic()
    with dev_folder(options.folder) as home:
        hosting = hosting_of(
            home,
            runtime=options.runtime,
            accelerator=options.accelerator,
            gpus=options.gpus,
            with_pool=bool(options.pool),
        )
        if options.shows_portal:
            hosting = replace(hosting, sites=showcase_portal.SITES)
            # The sample settings apply only to sections that --config has left out.
            if "api" not in user_config.model_fields_set:
                api = ApiSection(openstack=True, portal_token_days=90)
                user_config = user_config.model_copy(update={"api": api})
            if "brand" not in user_config.model_fields_set:
                user_config = user_config.model_copy(
                    update={"brand": BrandSection(**showcase_portal.write_sample_brand(home))}
                )
        _say("starting PostgreSQL", quiet=options.json)
        with dev_database(home) as dsn:
            uvloop.run(_run(home, dsn, options, user_config=user_config, hosting=hosting, began_at=began_at))


async def _run(
    home: Path, dsn: str, options: _Options, *, user_config: ServerConfig, hosting: Hosting, began_at: float
) -> None:
    """Start the stack, fill it with sample data, run the demo, and wait for Ctrl-C."""
    from bettercompute.server.dev import STORAGE_AGENT, dev_stack
    from bettercompute.system import system_world

    stop = stop_event()
    nodes, json, runtime = options.nodes, options.json, options.runtime
    and_joining = f" and joining {output.pluralize(nodes, 'node')}" if nodes else ""
    _say(f"starting the control plane{and_joining}", quiet=json)
    async with (
        dev_stack(
            home,
            dsn=dsn,
            nodes=nodes,
            world=system_world(),
            say=output.note,
            given=user_config,
            hosting=hosting,
            gateway_process=options.gateway_process,
        ) as stack,
        _simulated_rack(stack, machines=options.machines) as rack,
    ):
        running = stack.running
        client = ApiClient(address=running.api_url or "", token=running.operator_token or "")
        failure = None
        portal = None  # the sample customer's sign-in link
        try:
            connected = await _until_connected(client, [node.node_id for node in stack.nodes], stop)
            if rack is not None:
                await _until_connected(client, [rack.agent_id], stop)
            if options.prepares_hosts and not stop.is_set():
                await asyncio.to_thread(
                    guests.enable_nodes_and_wait,
                    client,
                    connected,
                    runtime=runtime or "",
                    instances=options.instances,
                    stopped=stop.is_set,
                    gpus=options.gpus,
                )
            if options.pool and await _until_connected(client, [STORAGE_AGENT], stop):  # empty after Ctrl-C
                await asyncio.to_thread(
                    dev_pool.add_simulated_pool, client, options.pool, agent=STORAGE_AGENT, node_ids=connected
                )
            if options.showcase and not stop.is_set():
                machines_file = None if rack is None else rack.machines_file
                await asyncio.to_thread(
                    showcase.create_sample_data, client, gpus=options.gpus, machines_file=machines_file
                )
            if options.shows_portal and not stop.is_set():
                await asyncio.to_thread(showcase_portal.create_sample_data, client)
                portal = await asyncio.to_thread(showcase_portal.customer_portal_link, client)
            if json:
                output.print_json(_ready_event(stack, rack, portal=portal))
            if connected and not stop.is_set():
                failure = await _demonstrate(client, connected, options)
            if not json:
                facts = _stack_facts(running, stack.folder, stack.dsn, hosting, portal=portal) | _deployment_hints(rack)
                facts |= _option_hints(options, user_config, portal=portal)
                if options.showcase:
                    showcase.print_simulated_parts(has_rack=rack is not None)
                _print_ready_banner(stack_facts=facts, began_at=began_at)
            if not options.once:
                _say("Ctrl-C stops everything", quiet=json)
                await stop.wait()
        except Unavailable as error:
            failure = error.message
        _say("stopping", quiet=json)
        # Only a stack with real VMs has a folder for their disks.
        if hosting.guests_folder is not None:
            await asyncio.to_thread(
                guests.delete_vms_at_exit, client, hosting.guests_folder, keep=options.folder is not None
            )
    if failure is not None:
        output.fail(failure)


def _simulated_rack(stack: DevStack, *, machines: int) -> contextlib.AbstractAsyncContextManager[Rack | None]:
    if not machines:
        return contextlib.nullcontext()
    from bettercompute.testing.rack.rack import pretend_rack

    return pretend_rack(stack, count=machines, say=output.note)


async def _until_connected(client: ApiClient, node_ids: list[str], stop: asyncio.Event) -> list[str]:
    """Wait until the nodes are connected, and return their ids, or none once `stop` is set.

    Locked, revoked and forgotten nodes are left out.
    """
    deadline = time.monotonic() + CONNECT_S
    while node_ids and not stop.is_set():
        # Count only the newest gateway: after a crash or a restore, nodes may still appear connected to an old one.
        gateways = await asyncio.to_thread(client.get, "/v1/gateways")
        gateway_id = max(gateways["items"], key=lambda gateway: str(gateway["started_at"]))["gateway_id"]
        fleet = {node["node_id"]: node for node in await asyncio.to_thread(lambda: list(client.pages("/v1/nodes")))}
        for name in node_ids:
            if name not in fleet:
                output.note(f"{name} was forgotten: to have it join again, remove nodes/{name} from the stack's folder")
        node_ids = [name for name in node_ids if name in fleet]
        blocked = [name for name in node_ids if fleet[name]["lock"] or fleet[name]["revoked"]]
        missing = [name for name in node_ids if name not in blocked and not _is_connected(fleet[name], gateway_id)]
        if not missing:
            if blocked:
                output.note(f"not connected because an operator locked or revoked them: {', '.join(blocked)}")
            return [name for name in node_ids if name not in blocked]
        if time.monotonic() > deadline:
            raise Unavailable(
                f"{', '.join(sorted(missing))} did not connect within {CONNECT_S:.0f} s; see nodes/*/bcd.log"
            )
        await asyncio.sleep(POLL_S)
    return []


def _is_connected(node: dict[str, Any], gateway_id: str) -> bool:
    return bool(node["state"] == "connected" and node["session"]["gateway_id"] == gateway_id)


def _ready_event(stack: DevStack, rack: Rack | None, *, portal: str | None) -> dict[str, Any]:
    running = stack.running
    return {
        "event": "ready",
        "api": running.api_url,
        "console": _console_link(running),
        **({} if portal is None else {"portal": portal}),
        "gateway": running.gateway_url,
        "websocket": running.websocket_url,
        "operator_token": running.operator_token,
        "state_dir": str(stack.folder),
        "serving_ca": str(stack.serving_ca),
        "serving_ca_spki_sha256": stack.serving_ca_pin,
        "database": stack.dsn,
        **({} if rack is None else rack.described()),
    }


async def _demonstrate(client: ApiClient, node_ids: list[str], options: _Options) -> str | None:
    """Run the demo and print its results. Return an error message if it did not succeed on every node."""
    commands = await asyncio.to_thread(_run_demo, client, node_ids, quiet=options.json)
    failure = None
    if any(command["state"] != "succeeded" for command in commands):
        failure = "inventory.refresh did not succeed on every node: " + ", ".join(
            f"{command['node_id']} {command['state']} {command['reason']}" for command in commands
        )
    if not options.json:
        await asyncio.to_thread(_print_inventories, client, commands)
        if options.runtime:
            await asyncio.to_thread(guests.print_instances, client, runtime=options.runtime)
    return failure


def _run_demo(client: ApiClient, node_ids: list[str], *, quiet: bool) -> list[dict[str, Any]]:
    # Address only the stack's own nodes: other machines that have joined it may be off.
    batch = client.post("/v1/commands", {"kind": "inventory.refresh", "nodes": node_ids, "not_after_ms": 60_000})
    return wait_for_batch(client, batch, quiet=quiet)


def _print_inventories(client: ApiClient, commands: list[dict[str, Any]]) -> None:
    outcome = {command["node_id"]: command["state"] for command in commands}
    rows = []
    for listed in client.pages("/v1/nodes"):
        node = client.get(path_of("nodes", listed["node_id"]))
        inventory = node["inventory"]
        disks = ", ".join(describe_disk(disk) for disk in inventory.get("disks", {}).get("disks", ())) or "none"
        rows.append(
            (
                node["node_id"],
                node["state"],
                outcome.get(node["node_id"], "-"),
                describe_cpu(inventory.get("cpu", {})),
                describe_bytes(inventory.get("memory", {}).get("total_bytes", 0)),
                disks,
                inventory.get("software", {}).get("kernel_release", "-"),
            )
        )
    columns = ("node", "state", "inventory.refresh", "cpu", "memory", "disks", "kernel")
    output.print_table(columns, rows, empty="no nodes")


def _stack_facts(running: Any, folder: Path, dsn: str, hosting: Hosting, *, portal: str | None) -> dict[str, object]:
    return {
        "console": _console_link(running),
        "portal, as a customer": portal,
        # Reserves this position in the output. `_option_hints` may fill it in.
        "for Terraform": None,
        "api": running.api_url,
        "openapi": f"{running.api_url}/openapi.json",
        "gateway": running.gateway_url,
        "gateway by WebSocket": running.websocket_url,
        "database": dsn,
        "state": folder,
        "disks of guests": hosting.guests_folder,
        "to use it": f"export BETTER_COMPUTE_API={running.api_url} BETTER_COMPUTE_TOKEN={running.operator_token}",
        "then": "better-compute nodes list",
        "or": guests.SUGGESTED_COMMANDS.get(hosting.runtime),
        "to book GPUs": guests.suggested_booking_command(hosting.gpus),
    }


def _deployment_hints(rack: Rack | None) -> dict[str, object]:
    if rack is None:
        return {}
    return {
        "to add the machines": f"better-compute machines add --file {shlex.quote(str(rack.machines_file))}",
        "to inspect them": "better-compute machines inspect --all",
        "to deploy them": "better-compute machines deploy --all --image demo --disk smallest",
    }


def _option_hints(options: _Options, user_config: ServerConfig, *, portal: str | None) -> dict[str, object]:
    """Return the hints that depend on options. None hides a hint, for a step that the showcase has already taken."""
    hints: dict[str, object] = {}
    if portal and user_config.api.openstack:
        hints["for Terraform"] = "in that portal: Account, API tokens, Download clouds.yaml"
    hints |= dev_pool.suggested_commands(options.pool)
    if options.showcase:
        hints |= {"to add the machines": None, "to inspect them": None}
    return hints


def _console_link(running: Any) -> str:
    """Return a sign-in link. The console accepts the token in it only in a browser on this machine."""
    return f"{running.api_url}/console/#token={running.operator_token}"


def _print_ready_banner(*, stack_facts: dict[str, object], began_at: float) -> None:
    output.console.print()
    output.print_facts(stack_facts)
    output.console.print(f"\nready after {time.monotonic() - began_at:.1f} s", markup=False)


def _say(sentence: str, *, quiet: bool) -> None:
    if not quiet:
        output.note(sentence)
