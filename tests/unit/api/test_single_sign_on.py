"""Company accounts against an issuer that misbehaves on request: who gets a session, and what ends with a user."""

import asyncio
import dataclasses
import tomllib
from types import SimpleNamespace

import pytest
from structlog.testing import capture_logs

from bettercompute.api import bounds
from bettercompute.cli import login
from bettercompute.controllers.rollouts import RolloutController
from bettercompute.errors import Refused
from bettercompute.server.config import validate
from bettercompute.server.single_sign_on import single_sign_on
from bettercompute.services.oidc import flows
from bettercompute.services.oidc.claims import ClaimRules
from bettercompute.store import identities, tunnels
from tests.issuer import CLIENT_ID, CLIENT_SECRET, new_key, running_issuer

ROUTE, REDIRECT = "/v1/sessions/oidc", {"redirect": "https://compute.test/console/"}
NAME, USER = "user/ops-1@example.com", "/v1/users/ops-1@example.com"
ROLES = [
    {"group": "root", "role": "admin"},
    {"group": "web", "role": "operator", "labels": {"team": "web"}, "login": "root"},
    {"group": "on call", "role": "operator"},
    {"group": "staff", "role": "viewer"},
]


@pytest.fixture
def issuer():
    with running_issuer() as running:
        yield running


@pytest.fixture
def context(context, issuer, tmp_path):
    (tmp_path / "secret").write_text(f"\ufeff{CLIENT_SECRET}\r\n")
    section = {"issuer": f"{issuer.url}/", "client_id": CLIENT_ID, "client_secret_file": f"{tmp_path}/secret"}
    config = validate({"oidc": {**section, "roles": ROLES}}, where="test")
    with capture_logs():
        yield dataclasses.replace(context, single_sign_on=single_sign_on(config.oidc, context))


@pytest.fixture
def browser(clients, issuer):
    client = clients["nobody"]

    async def second_step():
        begun = (await client.post(ROUTE, json=REDIRECT)).json()
        return REDIRECT | {
            "code": issuer.authorize(begun["url"]),
            "nonce": begun["nonce"],
            "verifier": begun["verifier"],
        }

    async def sign_in(**claims):
        usual, issuer.claims = issuer.claims, issuer.claims | claims
        answer = await client.post(ROUTE, json=await second_step())
        issuer.claims = usual
        if answer.is_success:
            client.headers["authorization"] = f"Bearer {answer.json()['token']}"
        return answer

    async def refusal(**claims):
        answer = await sign_in(**claims)
        assert answer.status_code == 403, claims
        return answer.json()["detail"]

    return SimpleNamespace(client=client, second_step=second_step, sign_in=sign_in, refusal=refusal)


async def test_the_first_matching_group_gives_the_rights(browser, issuer, clients):
    for groups, rights in (
        (["staff", "web"], ("operator", {"team": "web"}, "root")),
        ("on call", ("operator", None, "user")),
        ([7, {}, "staff"], ("viewer", None, "none")),
    ):
        earlier = dict(browser.client.headers)
        await browser.sign_in(groups=groups)
        me = (await browser.client.get("/v1/me")).json()
        assert (me["name"], me["role"], me["labels"], me["login"]) == (NAME, *rights)
        assert (await browser.client.get("/v1/me", headers=earlier)).status_code == 401
    await clients["admin"].post("/v1/sessions")
    assert [one["name"] for one in (await browser.client.get("/v1/sessions")).json()] == [NAME]
    assert len((await clients["admin"].get("/v1/audit", params={"actor": NAME})).json()["items"]) == 3
    assert "the issuer sent 'sales', 'webs'" in await browser.refusal(groups=["sales", "webs"])
    assert (await browser.client.get("/v1/me")).status_code == 401
    assert "none in the claim groups" in await browser.refusal(groups=None)
    assert "too many" in await browser.refusal(groups=None, _claim_names={"groups": "src1"})
    issuer.user_info = {"sub": "2", "groups": ["root"]}
    await browser.refusal(groups=None)
    issuer.user_info["sub"] = "1"
    assert (await browser.sign_in(groups=None)).is_success


@pytest.mark.parametrize("loss", ["revocation", "demotion", "refusal"])
async def test_an_admins_portal_sessions_and_links_end_with_its_rights(browser, clients, loss):
    await browser.sign_in(groups=["root"])
    await browser.client.post("/v1/customers", json={"name": "acme"})
    links = [(await browser.client.post("/v1/customers/acme/links")).json() for _ in range(2)]
    used, unused = [{"code": link["url"].partition("#link=")[2]} for link in links]
    session = (await browser.client.post("/v1/sessions/link", json=used)).json()
    tab = {"authorization": f"Bearer {session['token']}"}
    await browser.sign_in(groups=["root"])
    assert (await browser.client.get("/v1/me", headers=tab)).is_success
    if loss == "revocation":
        assert (await clients["admin"].post(f"{USER}/revoke", json={})).is_success
        assert (await clients["admin"].post(f"{USER}/restore", json={})).is_success
    else:
        await browser.sign_in(groups=["staff" if loss == "demotion" else "sales"])
    assert (await browser.client.get("/v1/me", headers=tab)).status_code == 401
    assert (await browser.client.post("/v1/sessions/link", json=unused)).status_code == 401


async def test_a_wrong_id_token_or_code_gives_no_session(browser, issuer, database):
    for claims, says in (
        ({"aud": "another"}, "audience"),
        ({"aud": [CLIENT_ID, "another"], "azp": "another"}, "audience"),
        ({"iss": "https://other.test"}, "its issuer"),
        ({"nonce": "another"}, "nonce"),
        ({"nonce": None}, "nonce"),
        ({"exp": 1_700_000_000}, "expired"),
        ({"exp": None}, "expired"),
        ({"nbf": 2**40}, "not valid yet"),
        ({"sub": None}, "no subject"),
        ({"sub": 7}, "sub is a number; make the issuer send a string"),
        ({"exp": "4000000000"}, "exp is a string"),
    ):
        assert says in await browser.refusal(**claims)
    issuer.signing = new_key()
    assert "no key of the issuer" in await browser.refusal()
    for issuer.algorithm in ("none", "HS256"):
        assert f"its algorithm is '{issuer.algorithm}'" in await browser.refusal()
    assert await database.query("SELECT FROM api_sessions") == []
    issuer.published = issuer.signing  # a rotation
    for issuer.algorithm in ("ES256", "RS256"):
        step = await browser.second_step()
        assert [(await browser.client.post(ROUTE, json=step)).status_code for _ in range(2)] == [200, 403]
    for change, status in (({"verifier": "x"}, 403), ({"nonce": None}, 400), ({"redirect": "https://a.test/b"}, 422)):
        assert (await browser.client.post(ROUTE, json=await browser.second_step() | change)).status_code == status


async def test_nobody_takes_the_name_of_another(browser, clients):
    assert (await browser.sign_in(sub="0", email="a-admin")).json()["name"] == "user/a-admin"
    await browser.sign_in()
    assert "belongs to another account" in await browser.refusal(sub="2", email="OPS-1@example.com")
    assert "preferred_username" in await browser.refusal(sub="2", email="new@example.com", email_verified=False)
    for name in ("\u043eps-1@example.com", "\u212a@example.com", "x\n", "../a-admin", ["x"], None):
        assert "name_claim" in await browser.refusal(sub="2", email=name)
    assert (await browser.sign_in(email="a-admin")).json()["name"] == NAME
    await clients["admin"].post(f"{USER}/restore", json={"new_account": True})
    assert (await browser.sign_in(sub="2")).json()["name"] == NAME


async def test_a_revoked_account_stays_revoked_when_its_name_is_handed_over(browser, clients, bettercompute):
    admin = clients["admin"]
    for subject in ("left", "left too"):
        assert (await browser.sign_in(sub=subject)).json()["name"] == NAME
        await admin.post(f"{USER}/revoke", json={})
        for _ in range(2):
            assert (await bettercompute("users", "restore", NAME, "--new-account", token="secret-admin")).exit_code == 0
        for address in ("ops-1@example.com", "alias@example.com"):
            assert "was revoked" in await browser.refusal(sub=subject, email=address, groups="root")
    assert (await browser.sign_in(sub="successor")).json()["name"] == NAME
    await admin.post(f"{USER}/restore", json={})
    assert f"{NAME}~former-1 was revoked" in await browser.refusal(sub="left")
    revoked = {user["name"]: user["revoked_at"] is not None for user in (await admin.get("/v1/users")).json()}
    assert revoked == {NAME: False, f"{NAME}~former-1": True, f"{NAME}~former-2": True}
    assert (await bettercompute("users", "restore", f"{NAME}~former-1", token="secret-admin")).exit_code == 0
    assert (await browser.sign_in(sub="left")).json()["name"] == f"{NAME}~former-1"


async def test_an_account_that_loses_its_name_loses_its_sessions(browser, clients):
    await browser.sign_in()
    await clients["admin"].post(f"{USER}/restore", json={"new_account": True})
    assert (await browser.client.get("/v1/me")).status_code == 401
    assert (await browser.sign_in(email="alias@example.com")).json()["name"] == "user/alias@example.com"


async def test_an_address_that_user_info_calls_unverified_is_refused(browser, issuer):
    for address in ({"email": "OPS-1@EXAMPLE.COM"}, {"email": "alias@example.com"}, {}):
        for denial in (False, "false"):
            issuer.user_info = {"sub": "1", "email_verified": denial, **address}
            assert "not verified" in await browser.refusal(email_verified=None)
    issuer.user_info = {"sub": "1", "email": "alias@example.com", "email_verified": False, "groups": ["staff"]}
    assert "not verified" in await browser.refusal(email=None)
    assert (await browser.sign_in(groups=None)).json()["name"] == NAME, "the token confirms its own address"


async def test_an_issuer_that_refuses_user_info_signs_in_whom_its_token_describes(browser, issuer):
    issuer.user_info = None
    assert (await browser.sign_in(email_verified=None)).is_success
    assert (await browser.sign_in(groups=None)).status_code == 503


@pytest.mark.parametrize(
    ("status", "subject", "supported"),
    [(502, "2", None), (429, "2", ["email"]), (401, "2", ["email_verified"]), (200, "another", ["email_verified"])],
)
async def test_no_account_takes_an_address_that_user_info_could_not_check(browser, issuer, status, subject, supported):
    issuer.configuration = {"claims_supported": supported}
    await browser.sign_in()
    issuer.user_info_status, issuer.user_info = status, {"sub": subject, "email_verified": False}
    newcomer = {"sub": "2", "email": "boss@example.com", "email_verified": None}
    answer = await browser.sign_in(**newcomer)
    assert answer.status_code == 503
    assert "email_verified" in answer.json()["detail"]
    assert (await browser.sign_in(email="boss@example.com", email_verified=None)).json()["name"] == NAME
    issuer.user_info_status, issuer.user_info = 200, {"sub": "2"}
    assert (await browser.sign_in(**newcomer)).is_success, "Entra ID sends the claim nowhere"


@pytest.mark.parametrize(
    "claims",
    [
        {"email": "renamed@example.com"},
        {"email": "colleague@example.com"},
        {"sub": "new"},
        {"sub": "new", "email": "renamed@example.com", "preferred_username": "OPS-1@example.com"},
    ],
)
async def test_a_revocation_outlasts_a_change_of_issuer(browser, clients, database, claims):
    await browser.sign_in()
    await browser.sign_in(sub="2", email="colleague@example.com")
    await clients["admin"].post(f"{USER}/revoke", json={})
    await database.query("UPDATE users SET issuer = 'https://former.test'")
    assert f"{NAME} was revoked" in await browser.refusal(**claims)
    assert (await browser.sign_in(sub="3", email="newcomer@example.com")).is_success
    await clients["admin"].post(f"{USER}/restore", json={})
    assert (await browser.sign_in(**claims)).is_success
    assert (await browser.sign_in(sub="2", email="second@example.com")).is_success


async def test_a_revocation_at_a_former_issuer_spares_an_account_that_has_signed_in(browser, clients, database):
    await browser.sign_in()
    await database.query("UPDATE users SET issuer = 'https://former.test'")
    await browser.sign_in(email="namesake@example.com")
    await clients["admin"].post(f"{USER}/revoke", json={})
    assert (await browser.sign_in(email="namesake@example.com")).is_success


@pytest.mark.parametrize(
    ("before", "after", "state"),
    [
        ("on call", "on call", "running"),
        ("on call", "root", "running"),
        ("web", "root", "running"),
        ("root", "on call", "paused"),
        ("on call", "web", "paused"),
        ("web", "on call", "paused"),
        ("on call", "sales", "paused"),
    ],
)
async def test_a_sign_in_with_fewer_rights_pauses_rollouts(
    browser, clients, context, connected_nodes, before, after, state
):
    admin, run = clients["admin"], {"kind": "inventory.refresh", "nodes": ["n1"]}
    await admin.patch("/v1/nodes/n1/labels", json={"set": {"team": "web"}})
    await browser.sign_in(groups=before)
    own, other = [(await one.post("/v1/rollouts", json=run)).json()["rollout_id"] for one in (browser.client, admin)]
    await browser.sign_in(groups=after)
    assert [(await admin.get(f"/v1/rollouts/{one}")).json()["state"] for one in (own, other)] == [state, "running"]
    if state == "paused":
        assert (await admin.post(f"/v1/rollouts/{own}/resume", json={})).is_success
        await browser.sign_in(groups="sales")
        await RolloutController(context).reconcile()
        assert (await admin.get(f"/v1/rollouts/{own}")).json()["state"] == "running"


async def test_a_refused_sign_in_takes_the_rights_until_the_next_one(browser, clients, database):
    admin = clients["admin"]
    await browser.sign_in(groups="root")
    token_id = (await browser.client.post("/v1/tokens", json={})).json()["token_id"]
    await browser.refusal(groups="sales")
    await browser.refusal(sub="2", email="stranger@example.com", groups="sales")
    assert [(user["role"], user["login"]) for user in (await admin.get("/v1/users")).json()] == [("viewer", "none")]
    assert not await identities.made_by_admin(database, token_id=token_id)
    [entry] = (await admin.get("/v1/audit", params={"action": "user.sign-in"})).json()["items"]
    assert entry["text"].startswith(f"{NAME} tried to sign in (none of your groups")
    assert entry["outcome"] == "access-denied"
    await browser.sign_in(groups="root")
    assert (await browser.client.get("/v1/me")).json()["role"] == "admin"


@pytest.mark.parametrize(
    ("name", "claims"),
    [
        ("realm_access.roles", {"realm_access": {"roles": ["ops"]}}),
        ("resource_access.bc.example.roles", {"resource_access": {"bc.example": {"roles": ["ops"]}}}),
        ("https://example.com/groups", {"https://example.com/groups": ["ops"]}),
    ],
)
def test_groups_may_be_inside_another_claim(name, claims):
    assert ClaimRules(name_claim="sub", groups_claim=name, roles=(("ops", "rights"),)).rights(claims) == "rights"


def test_the_keys_of_an_object_are_groups_unless_their_value_denies_it():
    rules = ClaimRules(name_claim="sub", groups_claim="roles", roles=(("root", "all"), ("ops", "some")))
    for denied in (False, "False", None, 0, []):
        for held in ({"1": "example.com"}, {}, True):
            assert rules.rights({"roles": {"root": denied, "ops": held}}) == "some"


@pytest.mark.parametrize(
    ("claims", "says"),
    [
        ({"groups": 7}, "groups is a number"),
        ({"groups": False}, "groups is a boolean"),
        ({"groups": ["staff", {"name": "ops"}]}, "groups is a list with an object in it"),
        ({"groups": []}, "sent none"),
        ({"email": 7}, "email of your account is a number"),
        ({"email_verified": ["true"]}, "email_verified of your account is a list"),
    ],
)
def test_a_claim_of_an_unexpected_type_is_named_as_such(claims, says):
    rules = ClaimRules(name_claim="email", groups_claim="groups", roles=(("ops", "rights"),))
    claims = {"email": "a@example.com"} | claims
    with pytest.raises(Refused, match=says):
        (rules.rights if "groups" in claims else rules.name)(claims)


def test_an_address_gives_rights_only_if_it_is_verified():
    rules = ClaimRules(name_claim="email", groups_claim="email", roles=(("a@example.com", "rights"),))
    assert rules.rights({"email": "a@example.com", "email_verified": "true"}) == "rights"
    with pytest.raises(Refused, match="not verified"):
        rules.rights({"email": "a@example.com"})


async def test_work_outlives_a_session_but_not_a_revocation(browser, clients, context, connected_nodes, bettercompute):
    client, admin = browser.client, clients["admin"]
    session_id = (await browser.sign_in(groups="on call")).json()["session_id"]
    run = {"kind": "inventory.refresh", "nodes": ["n1", "n2"]}
    rollout = f"/v1/rollouts/{(await client.post('/v1/rollouts', json=run)).json()['rollout_id']}"
    await client.post("/v1/tokens", json={})
    assert (await client.delete(f"/v1/sessions/{session_id}")).status_code == 204
    await RolloutController(context).reconcile()
    assert (await admin.get(rollout)).json()["state"] == "running"
    await browser.sign_in(groups="on call")
    assert (await client.post(f"{USER}/revoke", json={})).status_code == 403
    done = await bettercompute("users", "revoke", NAME.upper(), token="secret-admin")
    assert "unused join tokens revoked: 1" in " ".join(done.output.split())
    assert (await client.get("/v1/me")).status_code == 401
    await RolloutController(context).reconcile()
    assert (await admin.get(rollout)).json()["state"] == "paused"
    assert "was revoked" in await browser.refusal(email="renamed@example.com")
    assert NAME in (await bettercompute("users", "list", token="secret-admin")).output
    assert (await bettercompute("users", "restore", NAME, token="secret-admin")).exit_code == 0
    assert (await client.get("/v1/me")).status_code == 401
    assert (await browser.sign_in()).is_success


async def test_a_tunnel_ends_when_its_node_leaves_the_scope_of_the_user(browser, clients, database, two_nodes):
    session_id = (await browser.sign_in()).json()["session_id"]
    await clients["admin"].patch("/v1/nodes/n1/labels", json={"set": {"team": "web"}})
    fields = {"node_id": "n1", "opened_by": NAME, "why": "", "op": "exec", "root": True, "request": {}}
    await tunnels.insert(database, tunnels.NewTunnel(tunnel_id="t", session_id=session_id, **fields))
    counts = [tunnels.TunnelBytes(tunnel_id="t", input_bytes=0, output_bytes=0)]
    assert await tunnels.keep(database, counts) == []
    await clients["admin"].patch("/v1/nodes/n1/labels", json={"set": {"team": "db"}})
    assert [one.reason for one in await tunnels.keep(database, counts)] == ["access-revoked"]


async def test_a_join_token_is_an_administrators_only_if_its_maker_was_one(browser, database):
    made = []
    for group in ("on call", "root"):
        await browser.sign_in(groups=group)
        made.append((await browser.client.post("/v1/tokens", json={})).json()["token_id"])
    assert [await identities.made_by_admin(database, token_id=one) for one in made] == [False, True]


async def test_tokens_work_while_signing_in_does_not(browser, issuer, clients, monkeypatch):
    async def begin():
        answer = await browser.client.post(ROUTE, json=REDIRECT)
        assert (await clients["viewer"].get("/v1/me")).is_success
        return answer.status_code

    for issuer.configuration in ({"issuer": "https://other.test"}, {"authorization_endpoint": "javascript:alert(1)"}):
        assert await begin() == 503
    issuer.configuration, issuer.is_away = {}, True
    assert await begin() == 503
    issuer.is_away = False
    reading, go_on = asyncio.Semaphore(0), asyncio.Event()

    async def stalled():
        reading.release()
        await go_on.wait()
        yield b"{}"

    held = [asyncio.create_task(browser.client.post(ROUTE, content=stalled())) for _ in range(bounds.SIGN_INS_MAX)]
    for _ in held:
        await reading.acquire()
    assert await begin() == 429
    go_on.set()
    await asyncio.gather(*held)
    assert await begin() == 200
    monkeypatch.setattr(flows, "STEPS_PER_MINUTE_MAX", 0)
    assert await begin() == 429
    assert (await browser.client.delete(ROUTE)).status_code == 401


async def test_a_body_that_never_ends_loses_its_slot(browser, monkeypatch):
    async def endless():
        yield b"{"
        await asyncio.Event().wait()

    monkeypatch.setattr(bounds, "SIGN_IN_S", 0.01)
    monkeypatch.setattr(bounds, "BODY_WAIT_S", None)
    monkeypatch.setattr(bounds, "LINGER_S", 0)
    answer = await browser.client.post(ROUTE, content=endless())
    assert (answer.status_code, "to sign in took" in answer.json()["detail"]) == (408, True)


async def test_login_saves_a_session_beside_the_token_and_logout_ends_it(
    bettercompute, served, issuer, database, tmp_path, monkeypatch
):
    pauses = []
    monkeypatch.setattr(login, "time", SimpleNamespace(sleep=pauses.append, monotonic=lambda: sum(pauses)))
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    path = tmp_path / "better-compute" / "profile.toml"
    path.parent.mkdir()
    path.write_text("# mine\r\ntoken = 'secret-admin'")
    for issuer.waits, says in ((["access_denied"], "access_denied"), (["slow_down"] * 9, "the code has expired")):
        done = await bettercompute("login", token="")
        assert (done.exit_code != 0, says in done.output) == (True, True)
    pauses.clear()
    issuer.waits = ["authorization_pending", "slow_down"]
    done = await bettercompute("login", token="")
    assert all(part in done.output for part in (f"{issuer.url}/device", "WDJB-MJHT", f"signed in as {NAME}"))
    assert pauses == [1, 1, 6]
    assert (path.stat().st_mode & 0o777, tomllib.loads(path.read_text())["api"]) == (0o600, served.url)
    assert f"{NAME} is operator" in (await bettercompute("users", "list", token="")).output
    assert "holds a token for" in (await bettercompute("login", "--api", issuer.url, token="")).output
    assert "signed out" in (await bettercompute("logout", token="")).output
    assert await database.query("SELECT FROM api_sessions") == []
    assert path.read_text() == f"api = \"{served.url}\"\n# mine\ntoken = 'secret-admin'\n"


@pytest.mark.parametrize(
    ("change", "says"),
    [
        ({"issuer": "http://id.example.com"}, "loopback address only"),
        ({"roles": []}, "at least one"),
        ({"roles": [{"group": "a", "role": "admin", "labels": {"a": "b"}}]}, "cannot have labels"),
        ({"roles": [{"group": "a", "role": "viewer", "login": "root"}]}, "cannot have a login"),
        ({"roles": [{"group": "a", "role": "viewer", "lables": {}}]}, "did you mean labels"),
    ],
)
def test_a_mistake_in_the_configuration_is_named(change, says):
    with pytest.raises(Refused, match=says):
        validate({"oidc": {"issuer": "https://id.test", "client_id": "c", "roles": ROLES, **change}}, where="test")
