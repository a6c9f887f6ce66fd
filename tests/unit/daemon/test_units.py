"""`host.k8s_join` and `host.telemetry` against their peers."""

import asyncio
import contextlib
import dataclasses
import email.utils
import gc
import itertools
import os
import shutil
import socket
import subprocess
import tracemalloc
from unittest import mock

import pytest
from cryptography.hazmat.primitives.serialization import Encoding
from hypothesis import example, given
from hypothesis import strategies as st
from opentelemetry.proto.collector.metrics.v1.metrics_service_pb2 import ExportMetricsServiceResponse

from bettercompute.daemon.sections import SectionFailed
from bettercompute.daemon.units import telemetry
from bettercompute.daemon.units.k8s_join import CLUSTER_CA, KUBELET_CONFIG, KubernetesJoin, join_configuration
from bettercompute.daemon.units.runner import UnitRunner
from bettercompute.daemon.units.telemetry import Telemetry, parse_headers
from bettercompute.delivery.spec_values import faults, unit_faults
from bettercompute.pki import certificates
from bettercompute.protocol import messages
from tests.unit.daemon.unit_daemon import LABELS, MEMBER, WORLD, daemon, failure
from tests.unit.daemon.unit_peers import (
    EXPIRED,
    JOIN,
    KUBELET_ENDS,
    TOKEN,
    WRONG,
    attributes,
    install_kubeadm,
    receiving,
)


def exporting(url):
    return messages.HostSection(telemetry={"otlp_endpoint": url, "headers_ref": "secret://otlp"})


async def test_a_refused_token_is_not_tried_again_even_after_a_restart(tmp_path):
    joins = install_kubeadm(tmp_path)
    for _ in range(2):
        async with daemon(tmp_path, WRONG) as parts:
            unit = KubernetesJoin(parts)
            assert [(await failure(unit)).reason for _ in range(2)] == ["token-refused"] * 2
    assert len(joins()) == 1


async def test_a_token_without_a_signature_is_tried_again(tmp_path):
    joins = install_kubeadm(tmp_path)
    async with daemon(tmp_path, EXPIRED) as parts:
        unit = KubernetesJoin(parts)
        for _ in range(2):
            failed = await failure(unit)
            assert (failed.reason, "kube-controller-manager" in failed.message) == ("token-refused", True)
    assert len(joins()) == 2


async def test_other_failures_are_tried_again_and_never_show_the_token(tmp_path):
    async with daemon(tmp_path, "no token") as parts:
        unit = KubernetesJoin(parts)
        assert (await failure(unit)).reason == "no-kubeadm"
        joins = install_kubeadm(tmp_path)
        assert (await failure(unit)).reason == "bad-secret"
        parts.secret.return_value = b"abcdef." + b"x" * 16
        for _ in range(2):
            assert (await failure(unit)).message.endswith("runtime is not running abcdef.***")
    assert len(joins()) == 2


async def test_a_join_whose_kubelet_ends_has_failed_even_after_a_restart_and_is_tried_again(tmp_path):
    joins = install_kubeadm(tmp_path)
    for _ in range(2):
        async with daemon(tmp_path, KUBELET_ENDS) as parts:
            failed = await failure(KubernetesJoin(parts))
            assert (failed.reason, "the kubelet is not healthy" in failed.message) == ("join-failed", True)
    for _ in range(2):
        async with daemon(tmp_path, TOKEN) as parts:
            await KubernetesJoin(parts).apply(MEMBER)
    assert len(joins()) == 3


async def test_a_host_that_was_joined_by_hand_after_a_failure_keeps_its_files(tmp_path):
    joins = install_kubeadm(tmp_path)
    async with daemon(tmp_path, KUBELET_ENDS) as parts:
        unit = KubernetesJoin(parts)
        await failure(unit)
        (tmp_path / "var/lib/kubelet/pki").mkdir(parents=True)
        (tmp_path / "var/lib/kubelet/pki/kubelet-client-current.pem").touch()
        await unit.apply(MEMBER)
    assert (len(joins()), (tmp_path / CLUSTER_CA).exists()) == (1, True)


@pytest.mark.parametrize("token", [EXPIRED, KUBELET_ENDS])
async def test_a_member_whose_certificate_is_elsewhere_keeps_its_files(tmp_path, token):
    joins = install_kubeadm(tmp_path)
    async with daemon(tmp_path, token) as parts:
        unit = KubernetesJoin(parts)
        await failure(unit)
        (tmp_path / KUBELET_CONFIG).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / KUBELET_CONFIG).write_text("client-certificate-data: LS0t")
        await unit.apply(MEMBER)
    assert (len(joins()), (tmp_path / KUBELET_CONFIG).exists()) == (1, True)


async def test_the_unfinished_join_of_somebody_else_is_neither_removed_nor_a_success(tmp_path):
    joins = install_kubeadm(tmp_path)
    async with daemon(tmp_path, KUBELET_ENDS) as parts:
        unit = KubernetesJoin(parts)
        await failure(unit)
        os.utime(tmp_path / CLUSTER_CA, (1, 1))  # another kubeadm has written it
        for _ in range(2):
            assert "finish that join" in (await failure(unit)).message
    assert (len(joins()), (tmp_path / CLUSTER_CA).exists(), (tmp_path / KUBELET_CONFIG).exists()) == (1, True, True)


@pytest.mark.parametrize(("label", "is_allowed"), LABELS.items())
def test_a_label_is_refused_if_a_kubelet_refuses_it(label, is_allowed):
    assert bool(unit_faults(messages.HostSection(k8s_join=JOIN | {"node_labels": [label]}), "k8s_join")) != is_allowed


async def test_a_unit_starts_again_only_when_its_own_settings_change(tmp_path):
    install_kubeadm(tmp_path)
    changed = asyncio.Event()
    async with daemon(tmp_path, TOKEN) as parts, contextlib.AsyncExitStack() as stack:
        runner = UnitRunner("k8s_join", parts, on_change=changed.set)
        stack.push_async_callback(runner.close)
        runner.set_desired(MEMBER)
        await changed.wait()
        for host in (MEMBER, messages.HostSection(k8s_join=JOIN, huge_pages=[{"count": 1}])):
            runner.set_desired(host)
            assert runner.problem is None
        runner.set_desired(messages.HostSection(k8s_join=JOIN | {"node_labels": []}))
        assert "is being applied" in runner.problem.message


async def test_a_member_joins_no_cluster(tmp_path):
    joins = install_kubeadm(tmp_path)
    authority = certificates.make_node_ca(serial=b"1" * 16, now_ms=WORLD.clock.now_ms()).certificate
    own = messages.HostSection(k8s_join=JOIN | {"ca_cert_hashes": [f"SHA256:{certificates.spki_sha256(authority)}"]})
    async with daemon(tmp_path, f"\ufeff{TOKEN}\r\n") as parts:
        await KubernetesJoin(parts).apply(own)
        (tmp_path / CLUSTER_CA).write_bytes(authority.public_bytes(Encoding.PEM))
        await KubernetesJoin(parts).apply(own)
        assert (await failure(KubernetesJoin(parts))).reason == "other-cluster"
    assert (len(joins()), parts.secret.await_count) == (1, 1)


@pytest.mark.foreign
@pytest.mark.skipif(not shutil.which("kubeadm"), reason="needs kubeadm 1.31 or later")
def test_a_real_kubeadm_reads_the_configuration_from_a_pipe():
    config = join_configuration(MEMBER.k8s_join, token=TOKEN, version=(1, 31))
    argv = [shutil.which("kubeadm"), "config", "validate", "--config", "/dev/fd/0"]
    assert subprocess.run(argv, input=config, check=False).returncode == 0


@pytest.mark.parametrize("path", ["", "/", "/v1/metrics"])
async def test_opentelemetry_reads_the_export(tmp_path, path):
    async with daemon(tmp_path, "Authorization: Bearer a=b") as parts:
        with receiving() as receiver:
            await Telemetry(parts).apply(exporting(receiver.url + path))
    asked, headers, export = receiver.exports.get_nowait()
    assert (asked, headers["content-type"]) == ("/v1/metrics", "application/x-protobuf")
    assert headers["authorization"] == "Bearer a=b"
    export.DiscardUnknownFields()
    assert export.ByteSize() == int(headers["content-length"])
    [node] = export.resource_metrics
    assert attributes(node.resource)["service.instance.id"] == "n1"
    points = {(one.name, one.unit): one.gauge.data_points[0] for one in node.scope_metrics[0].metrics}
    assert points["system.uptime", "s"].as_double == 2.5
    assert points["system.uptime", "s"].time_unix_nano / 1e6 == pytest.approx(WORLD.clock.now_ms(), abs=600_000)
    assert points["bcd.pressure.io_some_avg10", "%"].HasField("as_double")
    assert attributes(points["bcd.condition", "{condition}"]) == {"type": "JournalFull", "reason": "no-room"}


async def test_the_secret_is_read_again_only_when_the_receiver_refuses_it(tmp_path):
    async with daemon(tmp_path, "key=1") as parts:
        unit = Telemetry(parts)
        with receiving() as receiver:
            for receiver.status in (503, 302, 401):
                assert (await failure(unit, exporting(receiver.url))).reason == "receiver-refused"
                parts.secret.return_value = b"key=2"
            receiver.status = 200
            await unit.apply(exporting(receiver.url))
    assert [headers["key"] for _, headers, _ in receiver.exports.queue] == ["1", "1", "1", "2"]


async def test_what_the_receiver_rejects_is_reported_in_its_words(tmp_path):
    def partial(count):
        success = {"rejected_data_points": count, "error_message": "series limit"}
        return ExportMetricsServiceResponse(partial_success=success).SerializeToString()

    async with daemon(tmp_path, "Authorization: Bearer a-long-key") as parts:
        with receiving() as receiver:
            unit, host = Telemetry(parts), exporting(receiver.url)
            for receiver.body in (partial(0), b"\xff", b"\x08\x01"):  # a warning, and two that are not OTLP
                await unit.apply(host)
            receiver.body = partial(13)
            assert (await failure(unit, host)).message.endswith("rejected 13 points: 'series limit'")
            receiver.status, receiver.body = 400, b"\x08\x03\x12\x0fbad a-long-key\n"
            assert (await failure(unit, host)).message.endswith(r"status 400: 'bad ***\n'")
            receiver.headers["content-type"] = "text/plain"
            assert (await failure(unit, host)).message.endswith("status 400")


async def test_an_overloaded_receiver_gets_the_pause_that_it_asks_for(tmp_path):
    in_an_hour = email.utils.formatdate(WORLD.clock.now_ms() / 1000 + 3600, usegmt=True)
    async with daemon(tmp_path, "key=1") as parts:
        with receiving() as receiver:
            unit, host = Telemetry(parts), exporting(receiver.url)
            host.telemetry.interval_ms = 600_000
            for receiver.status, receiver.headers["retry-after"], pause_s in (
                (429, "900", 900),
                (429, "1", 600),
                (503, "soon", 600),
                (503, in_an_hour, pytest.approx(3600, abs=300)),
                (429, "9" * 500, 86_400),
                (500, "900", 60),
            ):
                await failure(unit, host)
                assert unit.pause_s(host, failures=1) == pause_s


@pytest.mark.long
async def test_an_hour_of_exports_to_a_receiver_that_is_offline_costs_no_memory_and_one_report(tmp_path, monkeypatch):
    monkeypatch.setattr(telemetry, "INTERVAL_S", 0.001)
    minutes, changed = asyncio.Semaphore(0), mock.Mock()

    def load():
        minutes.release()
        return messages.NodeLoad()

    async def bytes_after(count):
        for _ in range(count):
            await minutes.acquire()
        gc.collect()
        return tracemalloc.get_traced_memory()[0]

    async with daemon(tmp_path, "key=1") as parts, contextlib.AsyncExitStack() as stack:
        away = stack.enter_context(socket.socket())
        away.bind(("127.0.0.1", 0))
        runner = UnitRunner("telemetry", dataclasses.replace(parts, load=load), on_change=changed)
        stack.push_async_callback(runner.close)
        runner.set_desired(exporting(f"http://127.0.0.1:{away.getsockname()[1]}"))
        await bytes_after(3)
        tracemalloc.start()
        stack.callback(tracemalloc.stop)
        sizes = [await bytes_after(count) for count in (20, 60, 60, 60)]
        # A leak shows in every hour. One of the interpreter's own tables may double in any single one.
        assert min(after - before for before, after in itertools.pairwise(sizes)) < 30_000  # an hour exports 40 kB
    assert (runner.problem.reason, changed.call_count, parts.secret.await_count) == ("receiver-away", 1, 1)


@pytest.mark.parametrize("address", ["169.254.169.254", "fe80::1", "::ffff:169.254.0.1", "100.100.100.200"])
async def test_link_local_and_metadata_addresses_get_nothing(tmp_path, monkeypatch, address):
    # Both the lookup and the request are replaced: nothing leaves this test even if the guard fails.
    found = [(0, 0, 0, "", (address, 80))]
    monkeypatch.setattr(asyncio.get_running_loop(), "getaddrinfo", mock.AsyncMock(return_value=found))
    monkeypatch.setattr(telemetry.upload, "request", mock.Mock(side_effect=AssertionError))
    async with daemon(tmp_path, "") as parts:
        assert (await failure(Telemetry(parts), exporting("http://collector.invalid"))).reason == "not-allowed"


@pytest.mark.parametrize("text", ["\ufeffA: b c\r\n\r\nD : e:f=\r\n", "A=b%20c, d=e:f=,\n"])
def test_headers_are_read_in_both_forms(text):
    assert parse_headers(text.encode()) == {"a": "b c", "d": "e:f="}


@given(st.binary() | st.text("ab=:,%0AD \r\n").map(str.encode))
@example(b"a=b%0D%0Ahost:c")
def test_any_secret_gives_clean_headers_or_a_failure(secret):
    with contextlib.suppress(SectionFailed):
        assert all(name and (name + value).isprintable() for name, value in parse_headers(secret).items())


@pytest.mark.parametrize(
    ("unit", "field", "value"),
    [
        ("k8s_join", "api_server", "https://k8s:6443"),
        ("k8s_join", "api_server", "k8s"),
        ("k8s_join", "token_ref", TOKEN),
        ("k8s_join", "ca_cert_hashes", []),
        ("k8s_join", "ca_cert_hashes", ["sha256:12"]),
        ("k8s_join", "node_labels", ["a=b --config=/x"]),
        ("k8s_join", "node_labels", ["node-role.kubernetes.io/worker="]),
        ("telemetry", "otlp_endpoint", "collector:4317"),
        ("telemetry", "otlp_endpoint", "http://user@collector"),
        ("telemetry", "interval_ms", 1),
    ],
)
def test_a_wrong_value_is_named(unit, field, value):
    host = {"k8s_join": dict(JOIN), "telemetry": {"otlp_endpoint": "http://[::1]:4318/otlp"}}
    host[unit][field] = value
    assert not faults(messages.NodeSpec(host=host), "host")
    [fault] = unit_faults(messages.HostSection(**host), unit)
    assert fault.path.startswith(f"host.{unit}.{field}")
    assert TOKEN not in fault.sentence()
