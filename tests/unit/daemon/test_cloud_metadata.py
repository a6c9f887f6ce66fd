"""Asking a metadata service on 127.0.0.1 that misbehaves."""

from __future__ import annotations

import socket

import pytest

from bettercompute.daemon.identity import cloud_metadata
from bettercompute.daemon.identity.cloud_metadata import fetch_document
from bettercompute.errors import Refused, Unavailable
from bettercompute.pki.cloud_documents import Cloud
from tests.clouds import Machine, metadata_service


@pytest.fixture
def closed_url(monkeypatch):
    monkeypatch.setattr(cloud_metadata, "PAUSES_S", (0, 0))
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        yield f"http://127.0.0.1:{closed.getsockname()[1]}"


async def test_a_test_that_names_no_service_fails_before_it_dials(monkeypatch):
    monkeypatch.setattr(cloud_metadata, "_fetch_once", lambda *_: pytest.fail("it dials"))
    with pytest.raises(Refused, match="AWS_EC2_METADATA_DISABLED forbids"):
        await fetch_document("", csr_der=b"")


async def test_a_machine_outside_a_cloud(closed_url):
    with pytest.raises(Unavailable, match=f"{closed_url} does not answer"):
        await fetch_document(closed_url, csr_der=b"")


@pytest.mark.parametrize("cloud", Cloud)
async def test_a_busy_service_is_asked_again_and_never_by_a_proxy(cloud, closed_url, monkeypatch):
    monkeypatch.setenv("http_proxy", closed_url)
    monkeypatch.setenv("no_proxy", "")
    with metadata_service(Machine(cloud, 0), (429, b""), (503, b"")) as url:
        assert (await fetch_document(url, csr_der=b"")).cloud is cloud


@pytest.mark.parametrize(
    ("cloud", "fault", "why"),
    [
        (Cloud.GCP, (404, b""), "status 404: give the instance a service account"),
        (Cloud.AWS, (302, b""), "status 302"),
        (Cloud.AWS, (200, b"<html>\xff"), "not base64"),
        (Cloud.AWS, (200, b"A" * 10_000), "more than 6144 bytes"),
    ],
)
async def test_answers_that_are_no_document(cloud, fault, why):
    with metadata_service(Machine(cloud, 0), fault) as url, pytest.raises(Refused, match=why):
        await fetch_document(url, csr_der=b"")
