"""A site agent and machines that are only rows. They answer as daemons would, unless a test says otherwise.

The controllers, the services and the database are real, and so are the signatures of the ramdisks.
"""

import hashlib
import secrets
from dataclasses import dataclass, field

from bettercompute.controllers.attestation import AttestationController
from bettercompute.controllers.node_spec import NodeSpecController
from bettercompute.controllers.rollouts import RolloutController
from bettercompute.metal import checks, hardware
from bettercompute.pki import certificates, signatures
from bettercompute.pki.identity import NodeIdentity
from bettercompute.pki.keyfiles import KeyFolder
from bettercompute.protocol import messages
from bettercompute.protocol.capabilities import MACHINE_CHECK, WIPE_WHOLE_DRIVES
from bettercompute.protocol.envelopes import command_update_input
from bettercompute.protocol.kinds import KINDS, unpack_payload
from bettercompute.server.keys import worker_signing
from bettercompute.services import pki_setup, rollouts
from bettercompute.services.attestors.discovery import discovered_node_id
from bettercompute.services.commands.targets import Targets
from bettercompute.services.context import ServiceContext
from bettercompute.services.installation import Installation, publish_trust
from bettercompute.services.keys import load_service_keys
from bettercompute.services.machines.requests import Action, MachineRequest
from bettercompute.services.secrets.sealing import SecretKeyFile
from bettercompute.services.secrets.stored import SecretStore
from bettercompute.store import certificates as stored_certificates
from bettercompute.store import images, inventory, machine_workflows, machines, nodes, tokens
from bettercompute.system import system_world

AGENT, SITE, DOMAIN = "agent", "default", "bc.test"
SUCCEEDED, FAILED, CANCELLED = 5, 6, 7
GIB = 1 << 30
DUE = """
SELECT id, node_id, kind, body, cancel_requested_at IS NOT NULL AS cancelled FROM commands
 WHERE state < 5 AND coalesce(not_before, '-infinity') <= compute_now()
   AND (restored_with IS NULL OR cancel_requested_at IS NOT NULL)
   AND node_id IN (SELECT node_id FROM nodes WHERE state = 'connected') ORDER BY seq
"""


@dataclass
class MadeUpMachine:
    name: str
    mac: str
    disks: list[str]
    runs: str = ""
    """`ramdisk`, `node`, or nothing."""
    booted_by: str = ""
    credential: bytes = b""
    """The digest of the credential on its disk."""
    installed: bool = False
    on: bool = True
    network_first: bool = True
    override: bool = False
    """Its BMC makes the next boot one from the network."""
    tenant_controlled: bool = False
    root: str = "/dev/md127p1"
    key: object = None
    story: list[str] = field(default_factory=list)
    """The kinds that it has carried out."""
    odd_disks: list[dict] = field(default_factory=list)
    """The fields of further disks."""
    bmc_guid: str = ""
    network: str = "boot"
    """Where its switch port is."""
    met_boot_network: bool = False
    """It was on, outside a ramdisk, when its port moved."""

    @property
    def ramdisk_id(self):
        return discovered_node_id(site=SITE, mac_address=self.mac)

    @property
    def inventory(self):
        found = messages.NodeInventory()
        found.system.serial = f"sn-{self.name}"
        found.disks.mounts.add(mount_point="/", source=self.root)
        for number, serial in enumerate(self.disks, 1):
            found.disks.disks.add(name=f"nvme{number}n1", serial=serial, size_bytes=number * GIB, transport="nvme")
        for number, facts in enumerate(self.odd_disks):
            found.disks.disks.add(name=f"odd{number}", **{"size_bytes": 8 * GIB} | facts)
        return found

    def restore_namespaces(self, drives):
        """Give these NVMe drives one namespace again, and return what they show."""
        for serial in (serials := [drive.serial for drive in drives]):
            if others := [disk for disk in self.odd_disks if disk.get("serial") == serial]:
                self.odd_disks = [disk for disk in self.odd_disks if disk not in others]
                self.odd_disks.append({"serial": serial, "wwn": "eui.restored", "transport": "nvme"})
        return [disk for disk in self.inventory.disks.disks if disk.serial in serials]


class MadeUpRack:
    def __init__(self, context, folder):
        self.context, self.database = context, context.database
        self.secrets = SecretStore(SecretKeyFile(folder))
        self.machines = {}
        self.leases = {}
        """The boot entries that the agent has applied, by hardware address."""
        self.agent_up = True
        self.stalls = set()
        """The kinds that daemons take and never finish."""
        self.fails = {}
        """The reason with which a kind fails, once."""
        self.signs = True
        self.ramdisk_capabilities = [WIPE_WHOLE_DRIVES, MACHINE_CHECK]
        self.verdicts = [checks.Check("smart", "small-1", "ok")]
        """What a ramdisk's check finds."""
        self.console_shows = None
        """What a BMC's console shows. None: what the ramdisk prints."""
        self.erases_whole_drives = True
        self.image_facts = None
        """What the agent says of an image. None: nothing, like an agent of an earlier release."""
        self.signed_loaders = False
        self.switch_answers = []
        """The status and the body of the switch's next answers. With these it does not move a port."""
        self.payloads = {}
        """The last payload of each kind."""
        self.controller = RolloutController(context)
        self._others = [
            AttestationController(self.database, world=context.world),
            NodeSpecController(self.database, world=context.world),
        ]
        self._booted = set()
        self._authority = certificates.make_node_ca(serial=secrets.token_bytes(16), now_ms=self._now_ms())

    @classmethod
    async def build(cls, database, path, *, count):
        world, folder = system_world(), KeyFolder(path / "pki")
        pki_setup.initialise(folder, world=world)
        installation = Installation(trust_domain=DOMAIN, gateway_urls=(), command_signing=True)
        await publish_trust(database, keys=load_service_keys(folder), installation=installation, world=world)
        signing = worker_signing(folder, world=world)
        rack = cls(ServiceContext(database=database, world=world, trust_domain=DOMAIN, signing=signing), folder)
        await database.query(
            "INSERT INTO api_tokens (token_id, name, sha256, role, created_by) "
            "VALUES ('anna', 'anna', sha256('anna'), 'admin', 'tests')"
        )
        await rack.connect(AGENT, role="site")
        for number in range(1, count + 1):
            mac = f"52:54:00:00:{number >> 8:02x}:{number & 255:02x}"
            rack.machines[f"m{number}"] = MadeUpMachine(f"m{number}", mac, [f"small-{number}", f"large-{number}"])
        rows = [
            machines.NewMachine(
                name=each.name,
                site=SITE,
                agent_id=AGENT,
                mac_address=each.mac,
                ramdisk_id=each.ramdisk_id,
                labels={"unit": each.name},
            )
            for each in rack.machines.values()
        ]
        async with database.transaction() as transaction:
            await machines.put(transaction, rows, created_by="anna")
            for name, form in (("ramdisk", "ramdisk"), ("demo", "raw")):
                digest = hashlib.sha256(name.encode()).digest()
                image = images.NewImage(
                    name=name, url=f"https://i.test/{name}", sha256=digest, format=form, created_by="anna", mdadm=True
                )
                await images.insert(transaction, image)
        return rack

    async def assume_inspected(self):
        """Leave what an inspection leaves, in a fraction of its time."""
        for machine in self.machines.values():
            await self.connect(machine.ramdisk_id, role="ramdisk", machine=machine)
            await self.disconnect(machine.ramdisk_id)
            async with self.database.transaction() as transaction:
                await machines.set_hardware(transaction, name=machine.name, hardware=machine.inventory)
                await machines.set_state(transaction, name=machine.name, state=machines.MachineState.INSPECTED)

    async def give_bmcs(self):
        """Give each machine a BMC, switch it off, and put its disk first in its boot order."""
        await self.database.query(
            "UPDATE machines SET bmc = 'redfish+https://' || name || '.test', bmc_user = 'u', bmc_password_ref = $1",
            "vault://bmcs#password",
        )
        for machine in self.machines.values():
            machine.on = machine.network_first = False

    # What operators do and see

    async def begin(self, action, *names, max_concurrency="10", max_failures="0", canary="", **asked):
        if action == "deploy":
            asked = {"image": "demo", "disks": ["smallest"]} | asked
        request = rollouts.RolloutRequest(
            machines=MachineRequest(action=Action(action), names=names or None, **asked),
            secret_store=self.secrets,
            targets=Targets(node_ids=None),
            asked_by="anna",
            max_concurrency=max_concurrency,
            max_failures=max_failures,
            canary=canary,
        )
        return await rollouts.begin(self.context, request)

    async def do(self, action, *names, **asked):
        """Begin a rollout with fresh stories, and play until nothing more happens."""
        for machine in self.machines.values():
            machine.story.clear()
        rollout_id = await self.begin(action, *names, **asked)
        await self.play()
        return rollout_id

    async def latest(self, name="m1"):
        return (await machine_workflows.latest(self.database, names=[name]))[name]

    async def outcome(self, name="m1"):
        """Return the machine's state, and the reason, step or state of its latest workflow."""
        latest, machine = await self.latest(name), await machines.get(self.database, name=name)
        return machine.state, latest.reason or (latest.step if latest.state == "running" else latest.state)

    async def open_commands(self):
        return [row["kind"] for row in await self.database.query("SELECT kind FROM commands WHERE state < 5")]

    async def later(self, minutes):
        """Let the steps of all running workflows have begun this much earlier."""
        await self.database.query(
            "UPDATE workflows SET data = jsonb_set(data, '{progress,since_ms}', "
            "to_jsonb((data #>> '{progress,since_ms}')::bigint - $1)) WHERE state = 'running'",
            minutes * 60_000,
        )
        await self.database.query(
            "UPDATE workflows SET data = jsonb_set(data, '{progress,silent_ms}', "
            "to_jsonb((data #>> '{progress,silent_ms}')::bigint - $1)) "
            "WHERE state = 'running' AND (data #>> '{progress,silent_ms}')::bigint > 0",
            minutes * 60_000,
        )
        await self.play()

    # What controllers and daemons do

    async def play(self):
        while True:
            await self.control()
            if not await self.daemons_act():
                return

    async def control(self):
        for controller in (*self._others, self.controller):
            while await controller.reconcile():
                pass

    async def daemons_act(self):
        """Return whether any has done something."""
        acted = self.agent_up and await self._agent_applies()
        for machine in self.machines.values():
            if machine.on and not machine.runs:
                acted |= await self._boot(machine)
        for command in await self.database.query(DUE):
            acted |= await self._carry_out(command)
        return acted

    async def agent_leaves(self):
        self.agent_up = False
        await self.disconnect(AGENT)

    async def agent_returns(self):
        self.agent_up = True
        await self.connect(AGENT, role="site")

    async def restart(self, machine):
        await self.disconnect(machine.ramdisk_id, machine.name)
        machine.runs = ""

    async def connect(self, node_id, *, role="node", machine=None, capabilities=()):
        claims = {"mac_addresses": [machine.mac]} if machine else {}
        attestor = "discovery" if role == "ramdisk" else "join-token"
        rented = role == "node" and machine is not None and machine.tenant_controlled
        node = nodes.JoinedNode(
            node_id=node_id, site=SITE, role=role, tenant_controlled=rented, attestor=attestor, hardware_claims=claims
        )
        async with self.database.transaction() as transaction:
            await nodes.insert_joined(transaction, node)
        await self.database.query(
            "WITH n AS (UPDATE nodes SET state = 'connected' WHERE node_id = $1) UPDATE node_sessions "
            "SET connected_at = compute_now(), boot_id = $2, capabilities = $3 WHERE node_id = $1",
            *(node_id, secrets.token_hex(8), list(capabilities)),
        )
        if machine is not None:
            await self._send_inventory(node_id, machine.inventory)

    async def disconnect(self, *node_ids):
        await self.database.query("UPDATE nodes SET state = 'disconnected' WHERE node_id = ANY ($1)", list(node_ids))

    async def _agent_applies(self):
        [row] = await self.database.query(
            "SELECT spec_body, (SELECT report FROM node_status WHERE node_id = $1) FROM nodes WHERE node_id = $1", AGENT
        )
        section = messages.site.SiteSpec()
        messages.DesiredStateBody.FromString(row["spec_body"] or b"").full.site.Unpack(section)
        self.leases = {entry.mac_address: entry for entry in section.boot_entries}
        self._booted &= {entry.workflow_id for entry in section.boot_entries}
        status = messages.site.SiteStatus()
        for entry in section.boot_entries:
            booted = entry.workflow_id in self._booted
            status.leases.add(workflow_id=entry.workflow_id, ramdisks=int(booted), last_step="secret" * booted)
        report = messages.StatusReport()
        report.site.Pack(status)
        if report.SerializeToString() == row["report"]:
            return False
        await self.database.query(
            "INSERT INTO node_status (node_id, report) VALUES ($1, $2) ON CONFLICT (node_id) DO UPDATE SET report = $2",
            *(AGENT, report.SerializeToString()),
        )
        return True

    async def _boot(self, machine):
        from_network, machine.override = machine.network_first or machine.override, False
        if from_network and self.agent_up and machine.mac in self.leases and machine.network == "boot":
            await self._boot_ramdisk(machine, self.leases[machine.mac].workflow_id)
        elif machine.installed and await self._redeem(machine):
            machine.runs = "node"
            await self.connect(machine.name, machine=machine, capabilities=["reboot"])
        return bool(machine.runs)

    async def _redeem(self, machine):
        if machine.credential:
            if not await machine_workflows.is_credential(self.database, machine.credential):
                return False
            async with self.database.transaction() as transaction:
                token = await tokens.redeem(
                    transaction,
                    secret_sha256=machine.credential,
                    csr_sha256=secrets.token_bytes(32),
                    role="node",
                    drawn_node_id="drawn",
                    asked_node_id=None,
                    source="tests",
                    attestor="provisioned",
                )
            machine.credential, machine.tenant_controlled = b"", token.tenant_controlled
        return True

    async def _boot_ramdisk(self, machine, workflow_id):
        machine.runs, machine.booted_by, machine.key = "ramdisk", workflow_id, certificates.generate_key()
        self._booted.add(workflow_id)
        capabilities = [f"boot.{workflow_id}", *self.ramdisk_capabilities]
        await self.connect(machine.ramdisk_id, role="ramdisk", machine=machine, capabilities=capabilities)
        await self.database.query(
            "UPDATE commands SET state = 6, reason = 'journal-lost', finished_at = compute_now() "
            "WHERE node_id = $1 AND state = 4 AND kind <> 'boot.kexec'",
            machine.ramdisk_id,
        )
        leaf = certificates.make_node_leaf(
            self._authority,
            public_key=machine.key.public_key(),
            identity=NodeIdentity(trust_domain=DOMAIN, site=SITE, node_id=machine.ramdisk_id, role="ramdisk"),
            serial=secrets.token_bytes(16),
            now_ms=self._now_ms(),
        )
        certificate = stored_certificates.NewCertificate(
            serial=certificates.serial_text(leaf),
            node_id=machine.ramdisk_id,
            identity_generation=1,
            csr_sha256=secrets.token_bytes(32),
            chain=leaf.public_bytes(certificates.Encoding.PEM),
            not_before_ms=certificates.not_before_ms(leaf),
            not_after_ms=certificates.not_after_ms(leaf),
        )
        async with self.database.transaction() as transaction:
            await stored_certificates.insert(transaction, certificate)

    async def _send_inventory(self, node_id, found):
        bodies = {name: getattr(found, name).SerializeToString() for name in hardware.SECTIONS}
        hashes = {name: hashlib.sha256(body).digest() for name, body in bodies.items()}
        await inventory.record_hashes(self.database, {node_id: hashes})
        if "inventory" not in self.stalls:
            sections = [
                inventory.NewSection(node_id=node_id, section=name, sha256=hashes[name], body=body, collected_at_ms=1)
                for name, body in bodies.items()
            ]
            await inventory.store_sections(self.database, sections)

    async def _carry_out(self, command):
        kind = command["kind"]
        payload = unpack_payload(KINDS[kind], messages.CommandBody.FromString(command["body"]))
        if command["cancelled"]:
            await self._end(command, CANCELLED, reason="cancelled")
        elif kind in self.stalls or getattr(payload, "print_mark", False):
            await self.database.query(
                "UPDATE commands SET state = 4, dispatched_at = compute_now() WHERE id = $1", command["id"]
            )
            return False
        elif reason := self.fails.pop(kind, ""):
            await self._end(command, FAILED, reason=reason)
        else:
            self.payloads[kind] = payload
            await self._succeed(command, payload)
        return True

    async def _succeed(self, command, payload):
        kind, result, key = command["kind"], b"", None
        if kind == "boot.prepareRamdisk":
            facts = self.image_facts if payload.HasField("image") else None
            prepared = messages.site.BootPrepareRamdiskResult(image=facts, signed_loaders=self.signed_loaders)
            result = prepared.SerializeToString()
        if kind == "site.httpProxy":
            return await self._ask_switch(command, payload)
        if kind == "bmc.console":
            await self._show_console(command)
        if hasattr(payload, "bmc"):
            return await self._end(command, SUCCEEDED, result=await self._ask_bmc(kind, payload))
        for machine in self.machines.values():
            if command["node_id"] not in {machine.name, machine.ramdisk_id}:
                continue
            if kind != "node.reboot" and getattr(payload, "machine", payload).workflow_id != machine.booted_by:
                return await self._end(command, FAILED, reason="wrong-boot")
            machine.story.append(kind)
            key = machine.key if self.signs else None
            if kind == "disk.wipe":
                wiped = [messages.WipedDisk(serial=disk.serial) for disk in payload.disks]
                whole = machine.restore_namespaces(payload.whole_drives if self.erases_whole_drives else ())
                result = messages.DiskWipeResult(level=payload.level, disks=wiped, namespaces=whole).SerializeToString()
                machine.installed &= all(disk.serial != machine.disks[0] for disk in wiped)
            elif kind == "machine.check":
                result = messages.MachineCheckResult(
                    checks=[one._asdict() for one in self.verdicts]
                ).SerializeToString()
            elif kind == "deploy.image" and not payload.with_bcd:
                machine.installed = False
            elif kind == "deploy.image":
                machine.credential, machine.installed = secrets.token_bytes(32), True
                result = messages.DeployImageResult(credential_sha256=machine.credential).SerializeToString()
            else:
                await self.restart(machine)
                machine.on = getattr(payload, "method", None) != messages.LEAVE_METHOD_POWER_OFF
        return await self._end(command, SUCCEEDED, result=result, key=key)

    async def _show_console(self, command):
        marks = " ".join(checks.console_mark(each.booted_by) for each in self.machines.values()).encode()
        shown = marks if self.console_shows is None else self.console_shows
        for offset in range(0, len(shown), 7):
            await self.database.query(
                "INSERT INTO command_output (command_id, node_id, output_offset, data) VALUES ($1, $2, $3, $4)",
                *(command["id"], AGENT, offset, shown[offset : offset + 7]),
            )

    async def _ask_switch(self, command, payload):
        """The URL ends with a machine's name, and the body is a network."""
        status, body = self.switch_answers.pop(0) if self.switch_answers else (200, "moved")
        machine = self.machines[payload.url.rpartition("/")[2]]
        machine.story.append(f"port to {payload.body}")
        if body == "moved":
            machine.network = payload.body
            machine.met_boot_network |= machine.on and machine.runs != "ramdisk"
        result = messages.site.SiteHttpProxyResult(status=status, body=body).SerializeToString()
        state, reason = (FAILED, "http-status") if status >= 400 else (SUCCEEDED, "")
        await self._end(command, state, reason=reason, result=result)

    async def _ask_bmc(self, kind, payload):
        [machine] = [each for each in self.machines.values() if each.mac in payload.bmc.machine.mac_addresses]
        machine.story.append(kind)
        result = KINDS[kind].result()
        if kind == "bmc.power":
            result.power_before = "on" if machine.on else "off"
            await self.restart(machine)
            machine.on, machine.override = payload.action != messages.site.POWER_ACTION_OFF, payload.network_boot
        elif kind == "boot.cleanUp":
            machine.override = False
        result.contact.guid = machine.bmc_guid
        result.contact.power, result.contact.certificate_sha256 = "on" if machine.on else "off", bytes(32)
        return result.SerializeToString()

    async def _end(self, command, state, *, reason="", result=b"", key=None):
        covered = command_update_input(command_id=command["id"], state=state, result=result)
        await self.database.query(
            "UPDATE commands SET state = $2, reason = $3, result = $4, update_signature = $5, "
            "dispatched_at = compute_now(), finished_at = compute_now() WHERE id = $1",
            *(command["id"], state, reason, result, key and signatures.sign(key, covered).SerializeToString()),
        )

    def _now_ms(self):
        return self.context.world.clock.now_ms()
