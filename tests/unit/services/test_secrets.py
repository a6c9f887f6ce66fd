"""A secret reaches the node that was signed for, while its command runs, and nobody else."""

import asyncio
import dataclasses

import pytest
from cryptography.fernet import Fernet

from bettercompute.daemon.handlers import HandlerFailed
from bettercompute.daemon.session.secrets import SecretClient
from bettercompute.errors import Refused, Unavailable
from bettercompute.object_storage import Store
from bettercompute.pki import certificates, intent, jwe, signatures, trust
from bettercompute.pki.join_token import parse_token
from bettercompute.pki.keyfiles import KeyFolder
from bettercompute.pki.tickets import write_point
from bettercompute.protocol import messages
from bettercompute.protocol.envelopes import secret_request_input
from bettercompute.protocol.references import DISCOVERY_REF, DISCOVERY_STEP, HOST_SECRET_FIELDS
from bettercompute.server.joining import join_endpoint
from bettercompute.services import identities, site_section
from bettercompute.services.commands.planned import PlannedCommand, send
from bettercompute.services.join_tokens import discovery_string
from bettercompute.services.keys import KeyRing
from bettercompute.services.secrets import instances as instance_secrets
from bettercompute.services.secrets import machines as machine_secrets
from bettercompute.services.secrets.broker import SecretBroker
from bettercompute.services.secrets.references import is_allowed, parse_reference
from bettercompute.services.secrets.sealing import FILE, SecretKeyFile
from bettercompute.services.secrets.stored import SecretStore
from bettercompute.services.specs import set_spec
from bettercompute.store import secrets, specs
from bettercompute.store import trust as stored_trust
from tests.unit.services.signing_site import SIGNED, WORLD, certified, context, folder, publish_entries, running, store

__all__ = ["context", "folder", "store"]  # fixtures
ENVIRONMENT = {"NGC_KEY": "from the environment"}
REFERENCE = "secret://ngc-key"


@pytest.fixture
def broker(database, store, context):
    return SecretBroker(database, store=store, vault=None, environment=ENVIRONMENT, signing=lambda: context.signing)


def asked(key, command, *, ref=REFERENCE, one_use=None, **changes):
    command_id, batch_id = command
    request = messages.SecretRequest(
        ref=ref,
        workflow_id=batch_id,
        step_id=command_id,
        epk=write_point((one_use or certificates.generate_key()).public_key()),
        request_id="r1",
    )
    request.node_sig.CopyFrom(signatures.sign(key, secret_request_input(request)))
    for name, value in changes.items():
        setattr(request, name, value)
    return request


async def test_a_running_command_gets_the_secret_that_it_was_signed_with(context, store, broker):
    await store.put(context, name="ngc-key", value=b"s3cret\0\xff", labels={"team": "a"}, set_by="admin")
    key, one_use = await certified(context.database, "n1"), certificates.generate_key()
    response = await broker.answer(asked(key, await running(context, REFERENCE), one_use=one_use), "n1")
    claims = jwe.unseal(one_use, jwe.SECRET, response.jwe, now_ms=WORLD.clock.now_ms())
    assert jwe.base64url_decode(claims["value"]) == b"s3cret\0\xff"
    assert (claims["ref"], claims["request_id"], response.error) == (REFERENCE, "r1", "")


async def test_the_signature_of_a_value_is_good_for_that_value_and_request_only(context):
    roots = trust.read_own((await stored_trust.current(context.database)).signed_bundle).content.command_roots
    request = messages.SecretRequest(ref=REFERENCE, epk=b"key")
    signer = await context.signing.signer(context.database)
    signature = messages.Signature.FromString(signer.sign_secret(request, b"value"))
    good = {"request": request, "value": b"value", "roots": roots, "kind": "script.run", "now_ms": WORLD.clock.now_ms()}
    intent.check_secret(signature=signature, **good)
    for changed in (
        {"value": b"other"},
        {"request": messages.SecretRequest(ref=REFERENCE, epk=b"other")},
        {"request": messages.SecretRequest(ref="secret://other", epk=b"key")},
        {"roots": ()},
        {"roots": [dataclasses.replace(roots[0], allowed_kinds=("logs.collect",))]},
    ):
        with pytest.raises(Refused):
            intent.check_secret(signature=signature, **(good | changed))


async def test_nobody_else_gets_it(context, store, broker):
    await store.put(context, name="ngc-key", value=b"s3cret", labels={}, set_by="admin")
    await store.put(context, name="other", value=b"other", labels={}, set_by="admin")
    key, other = await certified(context.database, "n1"), await certified(context.database, "n2")
    command = await running(context, REFERENCE)
    foreign = await running(context, REFERENCE, node_id="n2")
    without = await running(context)
    refused = {
        "another command": broker.answer(asked(key, without), "n1"),
        "another node": broker.answer(asked(other, command), "n2"),
        "another node in this one's name": broker.answer(asked(other, command), "n1"),
        "another node's command": broker.answer(asked(key, foreign), "n1"),
        "another reference": broker.answer(asked(key, command, ref="secret://other"), "n1"),
        "another batch": broker.answer(asked(key, (command[0], foreign[1])), "n1"),
        "a request that was altered": broker.answer(asked(key, command, request_id="r2"), "n1"),
    }
    assert {why: (await answer).error for why, answer in refused.items()} == dict.fromkeys(refused, "not-bound")


@pytest.mark.parametrize(
    "alter",
    [
        "UPDATE commands SET state = 5, finished_at = compute_now() WHERE id = $1",
        "UPDATE commands SET signature = NULL WHERE id = $1",
        "UPDATE commands SET body = replace(body::text, '74727565', '66616c73')::bytea WHERE id = $1",
    ],
)
async def test_an_ended_or_altered_command_gets_nothing(context, store, broker, alter):
    await store.put(context, name="ngc-key", value=b"s3cret", labels={}, set_by="admin")
    key, command = await certified(context.database, "n1"), await running(context, REFERENCE)
    await context.database.query(alter, command[0])
    assert (await broker.answer(asked(key, command), "n1")).error == "not-bound"


async def test_a_command_past_its_deadline_gets_nothing_whatever_its_row_says(context, store, broker, monkeypatch):
    await store.put(context, name="ngc-key", value=b"s3cret", labels={}, set_by="admin")
    key, command = await certified(context.database, "n1"), await running(context, REFERENCE)
    await context.database.query("UPDATE node_certs SET not_after = not_after + interval '9 days'")
    later_ms = WORLD.clock.now_ms() + 25 * 3_600_000

    async def now_ms(_):
        return later_ms

    monkeypatch.setattr("bettercompute.services.secrets.broker.controller_runs.now_ms", now_ms)
    assert (await broker.answer(asked(key, command), "n1")).error == "not-bound"


async def test_a_command_may_only_name_what_its_nodes_may_have(context, store):
    await store.put(context, name="ngc-key", value=b"s3cret", labels={"team": "a"}, set_by="admin")
    with pytest.raises(Refused, match=r"for nodes with team=a only, not for n2"):
        await running(context, REFERENCE, node_id="n2")
    with pytest.raises(Refused, match="there is no secret missing"):
        await running(context, "secret://missing")
    with pytest.raises(Refused, match=r"env://HOME' may not be used.*allow"):
        await running(context, "env://HOME")
    with pytest.raises(Refused, match="may not be used"):
        await running(context, "vault://kv/other#password")
    with pytest.raises(Refused, match="is not a secret reference"):
        await running(context, "ngc-key")
    with pytest.raises(Refused, match=r"set pki\.command_signing"):
        await running(dataclasses.replace(context, signing=None), REFERENCE)


async def test_the_environment_of_the_api(context, broker):
    key, one_use = await certified(context.database, "n1"), certificates.generate_key()
    command = await running(context, "env://NGC_KEY", "env://NGC_GONE")
    response = await broker.answer(asked(key, command, ref="env://NGC_KEY", one_use=one_use), "n1")
    claims = jwe.unseal(one_use, jwe.SECRET, response.jwe, now_ms=WORLD.clock.now_ms())
    assert jwe.base64url_decode(claims["value"]) == b"from the environment"
    assert (await broker.answer(asked(key, command, ref="env://NGC_GONE"), "n1")).error == "not-found"


# Keys


async def test_resealing_goes_on_after_an_interruption(context, store, folder, monkeypatch):
    for number in range(7):
        await store.put(context, name=f"s{number}", value=b"v%d" % number, labels={}, set_by="admin")
    old = folder.read_file(FILE)
    # As people edit it: a byte order mark, a comment, Windows' line ends.
    folder.write_file(FILE, b"\xef\xbb\xbf# new\r\n" + Fernet.generate_key() + b"\r\n" + old.strip() + b"\r\n")
    monkeypatch.setattr("bettercompute.services.secrets.stored.RESEAL_BATCH", 3)
    assert await context.database.retrying(store._reseal_batch) == 3  # killed here
    assert await store.reseal(context, asked_by="admin") == 4
    folder.write_file(FILE, folder.read_file(FILE).splitlines()[1] + b"\n")
    assert [await store.value(context.database, name=f"s{number}") for number in range(7)] == [
        b"v%d" % number for number in range(7)
    ]


async def test_a_process_without_the_key_names_the_file_to_copy(context, store, folder, tmp_path):
    await store.put(context, name="a", value=b"1", labels={}, set_by="admin")
    elsewhere = SecretStore(SecretKeyFile(KeyFolder(tmp_path / "elsewhere")))
    with pytest.raises(Unavailable, match=r"copy secrets\.key"):
        await elsewhere.value(context.database, name="a")
    with pytest.raises(Unavailable, match=r"copy secrets\.key"):
        await elsewhere.put(context, name="b", value=b"2", labels={}, set_by="admin")
    assert elsewhere.keys.keys() == ()
    folder.write_file(FILE, b"password1\n")
    with pytest.raises(Refused, match=r"secrets\.key, line 1, is not a key"):
        await store.value(context.database, name="a")


async def test_rows_cannot_be_exchanged(context, store):
    await store.put(context, name="a", value=b"1", labels={}, set_by="admin")
    await store.put(context, name="b", value=b"2", labels={}, set_by="admin")
    await context.database.query("UPDATE secrets SET sealed = (SELECT sealed FROM secrets WHERE name = 'b')")
    with pytest.raises(Unavailable, match="altered"):
        await store.value(context.database, name="a")


# References


@pytest.mark.parametrize(
    "text",
    [
        "",
        "secret://",
        "secret://a/b",
        "vault://kv/a",
        "vault://kv/../a#b",
        "vault://kv//a#b",
        "vault://../a#b",
        "env://A B",
        "http://a",
    ],
)
def test_what_is_no_reference(text):
    with pytest.raises(Refused):
        parse_reference(text)


def test_a_pattern_matches_the_whole_reference():
    assert is_allowed("vault://kv/fleet/a/b#c", ["vault://kv/fleet/*"])
    assert not is_allowed("vault://kv/fleet2/a#c", ["vault://kv/fleet/*"])
    assert not is_allowed("env://AB", ["env://A", "env://?B", "env://A."])


async def test_a_unit_gets_the_secret_that_the_signed_spec_of_its_node_names_now(context, store, broker):
    database = context.database
    keys = {node_id: await certified(database, node_id) for node_id in ("n1", "n2")}

    async def desire(ref):
        spec = messages.NodeSpec(host={"telemetry": {"headers_ref": ref}})
        await set_spec(context, node_id="n1", edit=lambda _: spec, issued_by="a")

    async def error(node_id="n1", step=("headersRef", "host:telemetry"), ref=REFERENCE):
        return (await broker.answer(asked(keys[node_id], step, ref=ref), node_id)).error

    await desire(REFERENCE)
    assert await error() == "not-found"
    await store.put(context, name="ngc-key", value=b"s3cret", labels={"team": "b"}, set_by="admin")
    assert await error() == "access-denied"
    await store.put(context, name="ngc-key", value=b"s3cret", labels={}, set_by="admin")
    assert await error() == ""
    assert await error(step=("tokenRef", "host:k8s-join")) == "not-bound"
    assert await error("n2") == "not-bound"
    await database.query(
        "UPDATE nodes n SET spec_generation = 1, spec_body = o.spec_body, spec_sha256 = o.spec_sha256, "
        "spec_signature = o.spec_signature FROM nodes o WHERE n.node_id = 'n2' AND o.node_id = 'n1'"
    )
    assert await error("n2") == "not-bound"
    await desire("env://NGC_KEY")
    assert await error() == "not-bound"
    assert await error(ref="env://NGC_KEY") == "access-denied"  # this broker allows no variable
    await database.query("UPDATE nodes SET spec_body = (SELECT spec_body FROM nodes WHERE node_id = 'n2')")
    assert await error() == "not-bound"  # the signature is of another body


async def test_a_host_gets_the_secrets_of_the_instances_in_its_signed_spec_and_no_others(
    context, store, broker, folder
):
    database = context.database
    keys = {node_id: await certified(database, node_id) for node_id in ("n1", "n2")}
    async with database.transaction() as transaction:
        ours, older, foreign = [
            await instance_secrets.put(transaction, store, instance_id=instance_id, what=what, value=what.encode())
            for instance_id, what in (("a", "password.2"), ("a", "password.1"), ("ab", "user-data.1"))
        ]
    entries = [
        {"instance_id": "a", "allocation_id": "x", "changed_at_ms": 1, "password_ref": ours},
        {"instance_id": "c", "allocation_id": "adopted", "changed_at_ms": 1, "user_data_ref": foreign},
        {"instance_id": "ab", "allocation_id": "by-hand", "user_data_ref": foreign},
    ]
    await publish_entries(context, entries)

    async def fetched(ref, allocation_id, node_id="n1"):
        async def answer(frame):
            client.deliver(await broker.answer(frame.secret_request, node_id))

        roots = trust.read_own((await stored_trust.current(database)).signed_bundle).content.command_roots
        async with asyncio.TaskGroup() as group:
            client = SecretClient(
                world=WORLD,
                command_roots=lambda: roots,
                node_key=lambda: keys[node_id],
                server_time_ms=WORLD.clock.now_ms,
                send=lambda frame: group.create_task(answer(frame)),
            )
            try:
                return await client.fetch_for_instance(ref, allocation_id=allocation_id)
            except HandlerFailed as failure:
                return failure.reason

    assert await fetched(ours, "x") == b"password.2"
    for request in ((ours, "x", "n2"), (ours, "adopted"), (older, "x"), (foreign, "adopted"), (foreign, "by-hand")):
        assert await fetched(*request) == "secret-not-bound", request

    with pytest.raises(Refused, match="the control plane's own secret"):
        await running(context, ours)
    with pytest.raises(Refused, match="reserved"):
        await store.delete(context, name=ours.removeprefix("secret://"), deleted_by="admin")
    assert await secrets.list_page(database, after="", page_size=10) == []
    assert await secrets.count(database) == 0

    new_key = Fernet.generate_key() + b"\n"
    folder.write_file(FILE, new_key + folder.read_file(FILE))
    assert await store.reseal(context, asked_by="admin") == 3
    folder.write_file(FILE, new_key)
    assert await fetched(ours, "x") == b"password.2"

    async with database.transaction() as transaction:
        await instance_secrets.delete(transaction, instance_id="a", keep=[ours, ""])
    left = await database.query("SELECT 'secret://' || name AS ref FROM secrets ORDER BY name")
    assert [row["ref"] for row in left] == [ours, foreign]


async def test_a_process_without_the_installations_key_seals_no_secret_of_an_instance(context, store, tmp_path):
    await store.put(context, name="ngc-key", value=b"s3cret", labels={}, set_by="admin")
    elsewhere = SecretStore(SecretKeyFile(KeyFolder(tmp_path / "elsewhere")))
    with pytest.raises(Unavailable, match="lacks the key"):
        async with context.database.transaction() as transaction:
            await instance_secrets.put(transaction, elsewhere, instance_id="a", what="password.1", value=b"")


async def value_for(broker, key, command, ref, *, node_id="n1"):
    """Return the value that the broker gives, or its error."""
    one_use = certificates.generate_key()
    response = await broker.answer(asked(key, command, ref=ref, one_use=one_use), node_id)
    if response.error:
        return response.error
    return jwe.base64url_decode(jwe.unseal(one_use, jwe.SECRET, response.jwe, now_ms=WORLD.clock.now_ms())["value"])


async def test_only_an_internal_kind_gets_the_secret_of_a_machine(context, store, broker):
    database, key = context.database, await certified(context.database, "n1")
    await database.query("UPDATE nodes SET role = 'ramdisk' WHERE node_id = 'n1'")
    async with database.transaction() as transaction:
        ref = await machine_secrets.put(transaction, store, name="user-data.w1", value=b"#cloud-config")
        other = await instance_secrets.put(transaction, store, instance_id="i1", what="password", value=b"hash")

    async def value(kind, payload, ref):
        command = PlannedCommand(node_id="n1", kind=kind, payload=payload)
        async with database.transaction() as transaction:
            command_id = await send(context, transaction, command, asked_by="a")
        [row] = await database.query("UPDATE commands SET state = 4 WHERE id = $1 RETURNING batch_id", command_id)
        return await value_for(broker, key, (command_id, row["batch_id"]), ref)

    deployment = messages.DeployImagePayload(user_data_ref=ref)
    assert await value("deploy.image", deployment, ref) == b"#cloud-config"
    assert await value("deploy.image", messages.DeployImagePayload(), ref) == "not-bound"
    assert await value("deploy.image", messages.DeployImagePayload(user_data_ref=other), other) == "unavailable"
    with pytest.raises(Refused, match="the control plane's own secret"):
        await running(context, ref, node_id="n2")
    async with database.transaction() as transaction:
        await machine_secrets.delete(transaction, name="user-data.w1")
    assert await value("deploy.image", deployment, ref) == "not-found"


async def test_an_agent_gets_a_new_join_string_while_it_has_a_boot_entry(context, store, folder):
    database, endpoint = context.database, join_endpoint(SIGNED, KeyRing(folder))
    broker = SecretBroker(
        database,
        store=store,
        vault=None,
        environment={},
        signing=lambda: context.signing,
        discovery_string=lambda: discovery_string(database, endpoint, ids=WORLD.ids),
    )
    keys = {node_id: await certified(database, node_id) for node_id in ("n1", "n2")}
    async with database.transaction() as transaction:
        locked = await specs.lock(transaction, node_id="n1")
        entries = [
            {"workflow_id": workflow_id, "token_ref": DISCOVERY_REF, "not_after_ms": locked.now_ms + left_ms}
            for workflow_id, left_ms in (("live", 600_000), ("expired", 0))
        ]
        section = messages.site.SiteSpec(boot_entries=entries)
        await site_section.publish(context, transaction, locked, section, agent_id="n1")

    async def value(workflow_id, ref=DISCOVERY_REF, node_id="n1"):
        return await value_for(broker, keys[node_id], (DISCOVERY_STEP, workflow_id), ref, node_id=node_id)

    first, second = [parse_token((await value("live")).decode()) for _ in range(2)]
    assert (first.attestor, first.secret != second.secret) == ("discovery", True)
    assert {await value("expired"), await value("other"), await value("live", REFERENCE)} == {"not-bound"}
    assert await value("live", node_id="n2") == "not-bound"


async def test_no_other_machine_takes_the_place_of_a_node_whose_command_names_a_secret(context):
    async def replace(transaction):
        await identities.check_replacement(transaction, node_id="n1", granted_by="token/without-a-login")

    await running(context)
    await context.database.retrying(replace)
    await running(context, "env://NGC_KEY")
    with pytest.raises(Refused, match="gets a secret through an open command"):
        await context.database.retrying(replace)


@pytest.mark.parametrize("ref", [REFERENCE, "env://NGC_KEY"])
async def test_nothing_that_is_stored_already_gets_the_secret_of_the_backup_store(context, store, ref):
    await store.put(context, name="ngc-key", value=b"hosts:s3cret", labels={}, set_by="admin")
    key = await certified(context.database, "n1")
    spec = messages.NodeSpec(host={"telemetry": {"headers_ref": ref}, "k8s_join": {"token_ref": ref}})
    await set_spec(context, node_id="n1", edit=lambda _: spec, issued_by="a")
    steps = [await running(context, ref), *(step[::-1] for step in HOST_SECRET_FIELDS.values())]
    for authorization, error in (("secret://another", ""), (ref, "access-denied")):
        broker = SecretBroker(
            context.database,
            store=store,
            vault=None,
            environment=ENVIRONMENT,
            signing=lambda: context.signing,
            allowed_references=context.allowed_references,
            backup_store=Store(url="https://store.test/backups", authorization=authorization),
        )
        assert {(await broker.answer(asked(key, step, ref=ref), "n1")).error for step in steps} == {error}


async def test_a_command_gets_no_secret_that_was_limited_to_other_nodes_meanwhile(context, store, broker):
    await store.put(context, name="ngc-key", value=b"old", labels={}, set_by="admin")
    key, command = await certified(context.database, "n1"), await running(context, REFERENCE)
    await store.put(context, name="ngc-key", value=b"new", labels={"team": "b"}, set_by="admin")
    assert await value_for(broker, key, command, REFERENCE) == "access-denied"
