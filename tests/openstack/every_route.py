"""A request for every route of OpenStack's API. In this order they all succeed, and are a customer's whole life.

`$kind` stands for one of the customer's things, see `KINDS`, or for a value of `Walk.values`. The tests of rights send
these requests with other tokens, ids and values, and the greedy customer sends them in any order.
"""

import base64
import itertools
import json
import re
from typing import Any, NamedTuple

from bettercompute.openstack import external_network
from bettercompute.openstack.app import ROUTES
from bettercompute.openstack.images import image_id
from bettercompute.openstack.networks import SHARED_ID
from bettercompute.protocol import messages
from bettercompute.store import instances
from tests.instances import played_pool
from tests.instances.greedy.offer import HOSTS, put_on_sale
from tests.instances.made_up_hosts import host_room
from tests.instances.reporting_plane import status
from tests.unit.cli.ssh_key_samples import KEY

PASSWORD = "correct-horse-7-battery"
USER_DATA = base64.b64encode(b"#cloud-config\nruncmd: [echo staple]\n").decode()
NOVA, NEUTRON, GLANCE, CINDER = "/compute/v2.1", "/network/v2.0", "/image/v2", "/volume/v3"
SERVER, VOLUME = f"{NOVA}/servers/$server", f"{CINDER}/volumes/$volume"
FLOATING_IP = f"{NEUTRON}/floatingips/$floating_ip"
# The list that has the things of a kind, and the field that names them.
KINDS = {
    "flavor": (f"{NOVA}/flavors?sort_key=name&sort_dir=desc", "id"),
    "other_flavor": (f"{NOVA}/flavors?sort_key=name", "id"),
    "image": (f"{GLANCE}/images?sort=name:desc", "id"),
    "backup": (f"{GLANCE}/images?visibility=private", "id"),
    "keypair": (f"{NOVA}/os-keypairs", "keypair"),
    "server_group": (f"{NOVA}/os-server-groups", "id"),
    "server": (f"{NOVA}/servers", "id"),
    "group": (f"{NEUTRON}/security-groups", "id"),
    "group_name": (f"{NEUTRON}/security-groups", "name"),
    "rule": (f"{NEUTRON}/security-group-rules?direction=ingress", "id"),
    "network": (f"{NEUTRON}/networks?shared=false&router:external=false", "id"),
    "subnet": (f"{NEUTRON}/subnets", "id"),
    "floating_ip": (f"{NEUTRON}/floatingips", "id"),
    "floating_address": (f"{NOVA}/os-floating-ips", "ip"),
    "port": (f"{NEUTRON}/ports?device_owner=compute:main", "id"),
    "own_port": (f"{NEUTRON}/ports?description=own", "id"),
    "router": (f"{NEUTRON}/routers", "id"),
    "volume": (f"{CINDER}/volumes", "id"),
}


class Sample(NamedTuple):
    method: str
    path: str
    body: Any = None

    def __str__(self):
        action = f" {next(iter(self.body))}" if self.path.endswith("/action") else ""
        return f"{self.method} {self.path}{action}"

    @property
    def route(self):
        path = self.path.partition("?")[0]
        return next(
            f"{self.method} {one.path}" for one in ROUTES if self.method in one.methods and one.path_regex.match(path)
        )

    @property
    def only_reads(self):
        return self.method == "GET" or str(self).endswith("Console")

    @property
    def kinds(self):
        """Return the kinds of things that it names."""
        return sorted(set(re.findall(r"\$(\w+)", json.dumps(self))) & KINDS.keys())

    def filled(self, values):
        def fill(part):
            if isinstance(part, dict):
                return {name: fill(value) for name, value in part.items()}
            if isinstance(part, list):
                return list(map(fill, part))
            return values[part[1:]] if isinstance(part, str) and part.startswith("$") else part

        return Sample(self.method, re.sub(r"\$(\w+)", lambda found: values[found[1]], self.path), fill(self.body))


def _reads(prefix, paths):
    return [Sample("GET", f"{prefix}/{path}".rstrip("/.")) for path in paths.split()]


def _action(name, arguments=None):
    return Sample("POST", f"{SERVER}/action", {name: arguments})


_NAMED = {"name": "$name", "description": "$name"}
_METADATA = {"metadata": {"team": "$name"}}
_ORDER = {"name": "$name", "flavorRef": "$flavor", "imageRef": "$image"}
_WHOLE_ORDER = _ORDER | _METADATA | {
    "key_name": "$keypair",
    "adminPass": PASSWORD,
    "user_data": USER_DATA,
    "availability_zone": "main",
    "networks": [{"uuid": SHARED_ID}, {"uuid": "$network", "fixed_ip": "10.0.0.9"}],
    "security_groups": [{"name": "$group_name"}],
    "block_device_mapping_v2": [{"source_type": "image", "destination_type": "local", "uuid": "$image"}],
    "config_drive": True,
    "tags": ["$name"],
    "max_count": 1,
}  # fmt: skip
_RULE = {"security_group_id": "$group", "direction": "ingress", "ethertype": "IPv4", "protocol": "tcp"}
_RULE |= {"port_range_min": 22, "port_range_max": 23, "remote_ip_prefix": "192.0.2.0/24", "description": "$name"}
_NOVA_RULE = {"parent_group_id": "$group", "ip_protocol": "icmp", "from_port": 8, "to_port": -1, "cidr": "0.0.0.0/0"}
_FLOATING = {"port_id": "$port", "description": "$name"}
_SUBNET = _NAMED | {"enable_dhcp": False, "gateway_ip": "10.0.0.1"}
_SUBNET |= {"allocation_pools": [{"start": "10.0.0.2", "end": "10.0.0.254"}]}
_SUBNET |= {"dns_nameservers": ["192.0.2.53"]}
_ROUTER = {"router": _NAMED | {"external_gateway_info": {"network_id": SHARED_ID}}}
_PORT = {"name": "$name", "description": "own", "security_groups": ["$group"], "fixed_ips": [{"subnet_id": "$subnet"}]}
_PORT |= {"allowed_address_pairs": [{"ip_address": "10.0.0.200"}]}
_TAGS = [
    f"{NEUTRON}/{one}/tags" for one in ("networks/$network", "subnets/$subnet", "routers/$router", "ports/$own_port")
] + [f"{SERVER}/tags"]

SIGN_IN = Sample("POST", "/identity/v3/auth/tokens", {"auth": {"identity": {"token": {"id": "$token"}}, "scope": {}}})
VERSIONS = _reads("", f"identity identity/v3 compute image network volume {NOVA[1:]} {GLANCE[1:]} {NEUTRON[1:]}")
VERSIONS += _reads(CINDER, ".")
ORDERS = [
    Sample("POST", f"{NOVA}/os-server-groups", {"server_group": {"name": "$name", "policies": ["soft-anti-affinity"]}}),
    Sample("POST", f"{NOVA}/os-keypairs", {"keypair": {"name": "$name", "public_key": KEY, "type": "ssh"}}),
    Sample("POST", f"{NEUTRON}/security-groups", {"security_group": _NAMED}),
    Sample("PUT", f"{NEUTRON}/security-groups/$group/tags", {"tags": ["prod", "$name"]}),
    Sample("POST", f"{NEUTRON}/security-group-rules", {"security_group_rule": _RULE}),
    Sample("POST", f"{NEUTRON}/networks", {"network": _NAMED | {"admin_state_up": True}}),
    Sample("POST", f"{NEUTRON}/subnets", {"subnet": _SUBNET | {"network_id": "$network", "cidr": "10.0.0.0/24"}}),
    Sample("POST", f"{NEUTRON}/routers", _ROUTER),
    Sample("PUT", f"{NEUTRON}/routers/$router/add_router_interface", {"subnet_id": "$subnet"}),
    Sample("POST", f"{NEUTRON}/ports", {"port": _PORT | {"network_id": "$network"}}),
    Sample("POST", f"{NOVA}/servers", {"server": _WHOLE_ORDER}),
    *(Sample("PUT", path, {"tags": ["prod"]}) for path in _TAGS),
    _action("createImage", {"name": "$name"} | _METADATA),
    Sample("POST", f"{CINDER}/volumes", {"volume": _NAMED | _METADATA | {"size": "$size"}}),
    Sample("POST", f"{SERVER}/os-volume_attachments", {"volumeAttachment": {"volumeId": "$volume", "device": ""}}),
    Sample("POST", f"{NEUTRON}/floatingips", {"floatingip": _FLOATING | {"floating_network_id": external_network.ID}}),
    Sample("PUT", f"{FLOATING_IP}/tags", {"tags": ["prod", "$name"]}),
]
READS = [
    *_reads(NOVA, "os-floating-ips os-floating-ips/$floating_ip os-floating-ip-pools"),
    *_reads(FLOATING_IP, ". tags tags/prod"),
    *_reads(NEUTRON, "routers/$router ports/$own_port"),
    *(one for path in _TAGS for one in _reads(path, ". prod")),
    *_reads(NOVA, "flavors flavors/detail flavors/$flavor flavors/$flavor/os-extra_specs os-availability-zone"),
    *_reads(NOVA, "images images/detail images/$backup os-keypairs os-keypairs/$keypair"),
    *_reads(NOVA, "servers servers/detail servers?marker=$server os-availability-zone/detail"),
    *_reads(SERVER, ". ips ips/public metadata metadata/team os-security-groups os-interface os-interface/$port"),
    *_reads(SERVER, "os-volume_attachments os-volume_attachments/$volume"),
    *_reads(NOVA, "os-security-groups os-security-groups/$group"),
    *_reads(NEUTRON, "security-groups/$group/tags security-groups/$group/tags/prod"),
    *_reads(GLANCE, "images images/$backup"),
    *_reads(NOVA, "limits os-quota-sets/$project os-quota-sets/$project/detail"),
    *_reads(CINDER, "limits os-quota-sets/$project"),
    *_reads(NEUTRON, "quotas/$project quotas/$project/details quotas/$project/details.json"),
    _action("os-getVNCConsole", {"type": "novnc"}),
    *_reads(NEUTRON, "networks networks/$network subnets subnets/$subnet ports ports/$port ports?device_id=$server"),
    *_reads(NEUTRON, "security-groups security-groups/$group security-group-rules security-group-rules/$rule"),
    *_reads(NEUTRON, "extensions floatingips routers"),
    *_reads(NOVA, "os-server-groups os-server-groups/$server_group"),
    *_reads(CINDER, "types types/default os-availability-zone"),
    *_reads(CINDER, "volumes volumes/detail volumes/$volume volumes/$volume/metadata volumes/$volume/metadata/team"),
]
CHANGES = [
    _action("removeFloatingIp", {"address": "$floating_address"}),
    _action("addFloatingIp", {"address": "$floating_address"}),
    Sample("PUT", FLOATING_IP, {"floatingip": _FLOATING}),
    Sample("PUT", f"{FLOATING_IP}/tags/test"),
    *(Sample("DELETE", f"{FLOATING_IP}/{tags}") for tags in ("tags/prod", "tags")),
    Sample("DELETE", FLOATING_IP),
    Sample("POST", f"{NOVA}/os-floating-ips", {"pool": external_network.NAME}),
    Sample("DELETE", f"{NOVA}/os-floating-ips/$floating_ip"),
    Sample("PUT", SERVER, {"server": {"name": "$name"}}),
    Sample("POST", f"{SERVER}/metadata", _METADATA),
    Sample("PUT", f"{SERVER}/metadata", _METADATA),
    Sample("PUT", f"{SERVER}/metadata/team", {"meta": {"team": "$name"}}),
    Sample("DELETE", f"{SERVER}/metadata/team"),
    Sample("PATCH", f"{GLANCE}/images/$backup", [{"op": "add", "path": f"/{one}", "value": "$name"} for one in _NAMED]),
    Sample("PUT", f"{NEUTRON}/networks/$network", {"network": _NAMED}),
    Sample("PUT", f"{NEUTRON}/subnets/$subnet", {"subnet": _SUBNET}),
    Sample("PUT", f"{NEUTRON}/routers/$router", _ROUTER),
    Sample("PUT", f"{NEUTRON}/ports/$own_port", {"port": _PORT}),
    *(Sample(method, f"{path}/test") for path in _TAGS for method in ("PUT", "DELETE")),
    *(Sample("DELETE", path) for path in _TAGS),
    Sample("DELETE", f"{NEUTRON}/ports/$own_port"),
    Sample("PUT", f"{NEUTRON}/routers/$router/remove_router_interface", {"subnet_id": "$subnet"}),
    Sample("DELETE", f"{NEUTRON}/routers/$router"),
    Sample("PUT", f"{NEUTRON}/security-groups/$group", {"security_group": _NAMED}),
    Sample("PUT", f"{NEUTRON}/security-groups/$group/tags/test"),
    Sample("DELETE", f"{NEUTRON}/security-groups/$group/tags/prod"),
    Sample("DELETE", f"{NEUTRON}/security-groups/$group/tags"),
    Sample("POST", f"{NOVA}/os-security-groups", {"security_group": _NAMED}),
    Sample("PUT", f"{NOVA}/os-security-groups/$group", {"security_group": _NAMED}),
    Sample("POST", f"{NOVA}/os-security-group-rules", {"security_group_rule": _NOVA_RULE}),
    Sample("DELETE", f"{NOVA}/os-security-group-rules/$rule"),
    Sample("DELETE", f"{NOVA}/os-security-groups/$group"),
    _action("removeSecurityGroup", {"name": "$group"}),
    _action("addSecurityGroup", {"name": "$group"}),
    Sample("PUT", VOLUME, {"volume": _NAMED | _METADATA}),
    Sample("POST", f"{VOLUME}/metadata", _METADATA),
    Sample("PUT", f"{VOLUME}/metadata", _METADATA),
    Sample("PUT", f"{VOLUME}/metadata/team", {"meta": {"team": "$name"}}),
    Sample("DELETE", f"{VOLUME}/metadata/team"),
    Sample("POST", f"{VOLUME}/action", {"os-extend": {"new_size": "$larger_size"}}),
    Sample("DELETE", f"{SERVER}/os-volume_attachments/$volume"),
    Sample("DELETE", VOLUME),
    _action("reboot", {"type": "HARD"}),
    _action("resize", {"flavorRef": "$other_flavor"}),
    _action("confirmResize"),
    _action("rebuild", {"imageRef": "$backup"}),
    _action("rebuild", {"imageRef": image_id("demo"), "adminPass": PASSWORD, "name": "$name"} | _METADATA),
    _action("os-stop"),
    Sample("DELETE", f"{SERVER}/os-interface/$port"),
    Sample("POST", f"{SERVER}/os-interface", {"interfaceAttachment": {"net_id": "$network", "fixed_ips": []}}),
    _action("os-start"),
    *(Sample(method, f"{GLANCE}/images/$backup/tags/team") for method in ("PUT", "DELETE")),
    Sample("DELETE", f"{GLANCE}/images/$backup"),
    _action("createImage", {"name": "$name"}),
    Sample("DELETE", f"{NOVA}/images/$backup"),
    Sample("DELETE", SERVER),
    Sample("DELETE", f"{NEUTRON}/subnets/$subnet"),
    Sample("DELETE", f"{NEUTRON}/networks/$network"),
    Sample("DELETE", f"{NEUTRON}/security-group-rules/$rule"),
    Sample("DELETE", f"{NEUTRON}/security-groups/$group"),
    Sample("DELETE", f"{NOVA}/os-keypairs/$keypair"),
    Sample("POST", f"{NOVA}/servers", {"server": _ORDER, "os:scheduler_hints": {"group": "$server_group"}}),
    _action("forceDelete"),
    Sample("DELETE", f"{NOVA}/os-server-groups/$server_group"),
]
SAMPLES = [*ORDERS, *READS, *CHANGES]


async def send(site, sample, *, who, content=None, headers=None):
    """`site` has the client `http` and the `tokens`. Unlike httpx, this also sends NaN and lone surrogates."""
    if content is None and sample.body is not None:
        content = json.dumps(sample.body)
    token = {} if who is None else {"x-auth-token": site.tokens.get(who, who)}
    headers = {"content-type": "application/json", **token, **(headers or {})}
    answer = await site.http.request(sample.method, f"/openstack{sample.path}", content=content, headers=headers)
    assert re.fullmatch(r"req-[0-9a-f-]{36}", answer.headers["x-openstack-request-id"])
    return answer


def sentence(answer):
    """Return the sentence of a refusal, from where OpenStack's clients read it."""
    assert answer.headers["content-type"] == "application/json"
    return answer.json()["NeutronError" if f"/openstack{NEUTRON}" in answer.url.path else "error"]["message"]


async def listed(site, kind, *, who):
    """Return the names or ids of a customer's things of one kind."""
    path, field = KINDS[kind]
    answer = await send(site, Sample("GET", path), who=who)
    assert answer.is_success, answer.text
    found = [one[field] for one in next(iter(answer.json().values()))]
    return [one["name"] for one in found] if kind == "keypair" else found


class Walk:
    """acme and zeta, each with two plans of its own. All that a customer names begins with its own name."""

    def __init__(self, shop):
        self.shop, self._numbers, self._known = shop, itertools.count(1), {}

    async def open(self):
        await put_on_sale(self.shop)
        for who in ("acme", "zeta"):
            plans = [f"{who}-{size}-plan" for size in (1, 2)]
            for vcpus, name in enumerate(plans, 1):
                await self.shop.ask(
                    "POST", "plans", {"name": name, "vcpus": vcpus, "pool": played_pool.POOL, "network": "public"}
                )
            account = await self.shop.ask("GET", "customers/acme")
            await self.shop.ask("PATCH", f"customers/{who}", {"plans": plans, "quotas": account["quotas"]})
        await self.let_hosts_work()
        return self

    async def values(self, sample, who="acme"):
        """Return the last of each list that a request needs, and new values for the rest."""
        for kind in sample.kinds:
            if (who, kind) not in self._known:
                self._known[who, kind] = (await listed(self.shop, kind, who=who))[-1]
        known = {kind: self._known[who, kind] for kind in sample.kinds}
        return known | {"name": f"{who} {next(self._numbers)}", "size": 1, "larger_size": 2, "project": who}

    async def go(self, samples, who="acme", *, token=None):
        """Send requests that must succeed. `token` names another token of that customer."""
        for sample in samples:
            answer = await send(self.shop, sample.filled(await self.values(sample, who)), who=token or who)
            assert answer.is_success, f"{sample}: {answer.text}"
            if sample.method != "GET":
                self._known.clear()
                if sample.path.startswith((f"{NOVA}/servers", CINDER, FLOATING_IP)):
                    await self.let_hosts_work()

    async def let_hosts_work(self):
        await played_pool.let_agent_work(self.shop)
        await self.shop.turn_to(self.shop.now_ms + 1000)
        for node_id in HOSTS:
            entries = [one.entry for one in await instances.of_host(self.shop.database, node_id, statuses=())]
            statuses = [
                status(one, one.state, made=True, rebuilds=one.rebuilds, pool=played_pool.disks_of(one))
                for one in entries
            ]
            room = host_room()
            room.link.CopyFrom(messages.HostLink(public_key=node_id.encode() * 16, endpoint="192.0.2.1:51871"))
            await self.shop.signs(node_id, *statuses, at_ms=self.shop.now_ms, room=room, knows_assignments=True)
        await played_pool.let_agent_work(self.shop)
        await self.shop.work()
