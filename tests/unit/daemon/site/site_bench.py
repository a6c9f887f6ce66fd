"""A site agent's part without the rest of the daemon. The test is its control plane, its journal and its clock."""

import contextlib
import functools
import io
import socket
import tarfile
from dataclasses import replace

import httpx

from bettercompute.daemon.boot_settings import BootSettings
from bettercompute.daemon.commands.programs import ProgramStarter
from bettercompute.daemon.identity.store import IdentityStore
from bettercompute.daemon.journal.records import PutDocument
from bettercompute.daemon.log_sources import LogsSettings
from bettercompute.daemon.site.part import SiteDependencies, SitePart
from bettercompute.daemon.status.conditions import Conditions
from bettercompute.metal.boot_script import folder_of, ipxe_script
from bettercompute.protocol import messages
from bettercompute.system import system_world
from tests.hosts.image_server import serve_images
from tests.manual_clock import ManualClock
from tests.polling import poll_async
from tests.ports import free_port
from tests.unit.daemon.fake_gateway import control_plane, join, state_config, token_of

MAC, OTHER_MAC = "52:54:00:aa:bb:01", "52:54:00:aa:bb:02"
FILES = {name: f"the {name}\n".encode() for name in ("kernel", "ramdisk", "undionly.kpxe", "ipxe.efi")}
LEASE_MS = 600_000


def archive(files):
    """Return a tar archive. A `TarInfo` in place of the content is added as it is."""
    with tarfile.open(fileobj=(packed := io.BytesIO()), mode="w") as tar:
        for name, content in files.items():
            if isinstance(content, tarfile.TarInfo):
                content.name = name
                tar.addfile(content)
            else:
                member = tarfile.TarInfo(name)
                member.size = len(content)
                tar.addfile(member, io.BytesIO(content))
    return packed.getvalue()


def source(images, content, image_format):
    """Serve a file, and return it as a payload names it."""
    image = images.add(content)
    return messages.site.ImageSource(url=image.url, sha256=image.sha256, format=image_format)


until = functools.partial(poll_async, pause_s_max=0.01)


class SiteBench:
    def __init__(self, folder, images, boot):
        self.images, self.keys, self.clock = images, control_plane(), ManualClock(system_world().clock.now_ms())
        logs = LogsSettings(allow_http=True, allow_networks=("127.0.0.1/32",))
        self.config = replace(state_config(folder), boot=boot, logs=logs)
        self.cache = self.config.state_dir / "cache"
        join(self.config, keys=self.keys, role="site")
        self.identity = IdentityStore(self.config.state_dir).load()
        self.ramdisk = source(images, archive(FILES), "ramdisk")
        self.spec, self.documents, self.part = messages.site.SiteSpec(), {}, None
        self.conditions = Conditions(self.clock.now_ms)
        self.broker = lambda: token_of(self.keys).encode()

    async def start(self):
        """Start a new part. Of an earlier one it gets only the journal and the files."""
        if self.part is not None:
            await self.part.close()

        async def write(record):
            if isinstance(record, PutDocument):
                self.documents[record.name] = record.body

        async def fetch(_):
            return self.broker()

        node = SiteDependencies(
            config=lambda: self.config,
            identity=lambda: self.identity,
            spec=lambda: self.spec,
            fetch_join_string=fetch,
            documents=dict(self.documents),
            starter=ProgramStarter(space="test", write=write),
            conditions=self.conditions,
            reconcile_soon=lambda: None,
            clock=self.clock,
            server_time_ms=self.clock.now_ms,
        )
        self.part = SitePart(node)
        await self.part.start(self.config)

    async def prepare(self, **sources):
        async def progress(_):
            pass

        payload = messages.site.BootPrepareRamdiskPayload(**{"ramdisk": self.ramdisk, **sources})
        return await self.part.prepare(payload, progress=progress)

    def lease(self, *mac_addresses, workflow_id="w1", **fields):
        """Replace the leases."""
        fields = {"not_after_ms": self.clock.now + LEASE_MS, "ramdisk_sha256": self.ramdisk.sha256, **fields}
        self.spec = messages.site.SiteSpec(
            boot_entries=[
                messages.site.BootEntry(
                    mac_address=mac, workflow_id=workflow_id, ipxe_script=ipxe_script(mac), **fields
                )
                for mac in mac_addresses
            ]
        )
        self.part.spec_changed()

    def converge(self):
        spec = messages.NodeSpec()
        spec.site.Pack(self.spec)
        return self.part.converge(spec)

    def report(self):
        self.part.add_to_report(report := messages.StatusReport())
        return report

    def steps(self):
        self.report().site.Unpack(status := messages.site.SiteStatus())
        return {lease.mac_address: (lease.last_step, lease.ramdisks) for lease in status.leases}

    async def get(self, name, *, mac=MAC, peer="127.0.0.1", **headers):
        # Without `verify` httpx would load the host's certificates each time.
        transport = httpx.AsyncHTTPTransport(local_address=peer, verify=False)
        async with httpx.AsyncClient(transport=transport, trust_env=False, timeout=30) as client:
            return await client.get(f"http://{self.config.boot.listen}{folder_of(mac)}/{name}", headers=headers)

    async def statuses(self, *names, **options):
        return [(await self.get(name, **options)).status_code for name in names]


@contextlib.asynccontextmanager
async def site_bench(folder, boot=None):
    with serve_images(socket.socket(), "127.0.0.1") as images:
        bench = SiteBench(folder, images, boot or BootSettings(listen=f"127.0.0.1:{free_port()}"))
        await bench.start()
        try:
            yield bench
        finally:
            await bench.part.close()
