"""The TPM of a machine, emulated: its keys, their files, and what it refuses."""

from __future__ import annotations

import os
import socket
from contextlib import suppress
from pathlib import Path

import pytest
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec

from bettercompute.cli import bcd
from bettercompute.daemon.config import DaemonConfig
from bettercompute.daemon.identity import tpm_tls
from bettercompute.daemon.identity.tpm import _ENDORSEMENT_KEY, DEFAULT_DEVICE, Tpm, _Socket
from bettercompute.daemon.identity.tpm_endorsement import read_certificate_file, read_endorsement
from bettercompute.daemon.identity.tpm_key import TpmKey, read_key
from bettercompute.errors import Refused
from bettercompute.pki import certificates, join_token, keyfiles, signatures, tpm
from bettercompute.pki.join_token import JoinToken
from bettercompute.protocol.statuses import Reason
from tests import swtpm
from tests.unit.pki.quirky_certificates import pem, quirky_chain


@swtpm.needs_swtpm
def test_a_key_signs_and_its_file_is_worth_nothing_elsewhere(tmp_path):
    with swtpm.running(tmp_path / "one") as one, swtpm.running(tmp_path / "two") as two:
        key = TpmKey(one, one.create_key())
        pem = keyfiles.key_to_pem(key)
        again = read_key(pem, name="node.key", tpm=one)
        for signer in (key, again):
            signatures.verify_raw(key.public_key(), signatures.sign_raw(signer, b"data"), b"data")
        csr = certificates.make_csr(again)
        tpm.verify_key(again.attest(csr), csr_der=csr, public_key=key.public_key())
        with pytest.raises(Refused, match="the key was made by another TPM, or this one was cleared") as caught:
            read_key(pem, name="node.key", tpm=two).sign(b"data", ec.ECDSA(hashes.SHA256()))
        assert caught.value.reason == Reason.TPM_UNUSABLE


@swtpm.needs_swtpm
def test_only_one_tpm_opens_a_credential(tmp_path):
    with swtpm.running(tmp_path / "one") as one, swtpm.running(tmp_path / "two") as two:
        key = TpmKey(one, one.create_key())
        csr = certificates.make_csr(key)
        attester = tpm.verify_key(key.attest(csr), csr_der=csr, public_key=key.public_key())
        credential = tpm.make_credential(
            one.endorsement_key(), attestation_key=attester, secret=b"secret", seed=bytes(32)
        )
        assert one.open_credential(*credential) == b"secret"
        with pytest.raises(Refused, match="refuses command 0x147"):
            two.open_credential(*credential)


def test_a_machine_without_a_tpm(tmp_path):
    assert DaemonConfig().tpm_device == DEFAULT_DEVICE
    with pytest.raises(Refused, match=r"enable TPM 2\.0 in the firmware"):
        Tpm(tmp_path / "tpmrm0").create_key()
    with pytest.raises(Refused, match=r"sent an invalid TPM 2\.0 response"):
        Tpm(Path(os.devnull)).create_key()
    file = tmp_path / "file"
    file.write_bytes(b"kept")
    with pytest.raises(Refused, match="is not a TPM device"):
        Tpm(file).create_key()
    assert file.read_bytes() == b"kept"


@swtpm.needs_swtpm
def test_a_tpm_that_yields_is_asked_again(machine, monkeypatch):
    made, _ = machine
    exchange, yielded = _Socket.exchange, [bytes.fromhex("8001 0000000a 00000908")] * 2
    monkeypatch.setattr(_Socket, "exchange", lambda *asked: yielded.pop() if yielded else exchange(*asked))
    assert made.endorsement_certificate() is not None


def test_key_files_that_are_damaged(tmp_path):
    begin, end = b"-----BEGIN TSS2 PRIVATE KEY-----\n", b"-----END TSS2 PRIVATE KEY-----\n"
    for content in (b"", b"AAAA\n", b"MAA=\n", b"MIIB\n"):
        with pytest.raises(Refused, match=r"node\.key"):
            read_key(begin + content + end, name="node.key", tpm=Tpm(tmp_path))
    key = certificates.generate_key()
    assert read_key(keyfiles.key_to_pem(key), name="node.key", tpm=Tpm(tmp_path)).public_key() == key.public_key()


@pytest.fixture
def machine(tmp_path):
    """A configuration of bcd whose TPM is an emulated one."""
    with swtpm.running(tmp_path / "tpm") as made:
        config = tmp_path / "config.toml"
        config.write_text(f'state_dir = "{tmp_path / "state"}"\n[tpm]\ndevice = "{made.device}"\n')
        yield made, config


@swtpm.needs_swtpm
def test_the_digest_that_an_operator_expects(machine, capsys):
    made, config = machine
    assert bcd.run(["tpm", "show", "--config", str(config)]) == 0
    shown = capsys.readouterr()
    assert f"ek_sha256           {swtpm.digest(made)}\n" in shown.out
    assert "certificate_issuer  O=Example TPMs\n" in shown.out
    assert f"join-tokens create --attestor tpm --ek-sha256 {swtpm.digest(made)} --node-id NODE" in shown.err


@swtpm.needs_swtpm
def test_an_openssl_that_cannot_use_a_tpm_is_found_before_the_token_is_used(machine, capsys):
    made, config = machine
    with suppress(Refused):
        tpm_tls.check(made)
        pytest.skip("this machine's OpenSSL can use a TPM's key")
    key = certificates.generate_key().public_key()
    with socket.create_server(("127.0.0.1", 0)) as gateway:
        token = join_token.format_token(
            JoinToken(
                secret=join_token.NO_SECRET,
                gateway_urls=(f"https://127.0.0.1:{gateway.getsockname()[1]}",),
                serving_ca_pins=("00" * 32,),
                join_signing_key=key,
                join_encryption_key=key,
                attestor="tpm",
            )
        )
        assert bcd.run(["join", "--config", str(config), "--token", token]) == 2
        gateway.setblocking(False)
        with pytest.raises(BlockingIOError):
            gateway.accept()
    [sentence] = capsys.readouterr().err.splitlines()
    assert "and the package tpm2-openssl, or join with a token that needs no TPM" in sentence


def test_a_machine_without_a_tpm_is_told_so(tmp_path, capsys):
    config = tmp_path / "config.toml"
    config.write_text(f'[tpm]\ndevice = "{tmp_path / "tpmrm0"}"\n')
    assert bcd.run(["tpm", "show", "--config", str(config)]) == 2
    assert "tpmrm0: enable TPM 2.0 in the firmware, or set `device`" in capsys.readouterr().err


def show(made, folder, capsys, more=""):
    config = folder / "config.toml"
    config.write_text(f'[tpm]\ndevice = "{made.device}"\n{more}')
    assert bcd.run(["tpm", "show", "--config", str(config)]) == 0
    return "".join(capsys.readouterr())


@swtpm.needs_swtpm
def test_a_chain_that_is_not_strict_der_is_passed_on_from_the_tpm(tmp_path, capsys):
    with swtpm.running(tmp_path, certified=False) as made:
        assert "the TPM has no certificate" in show(made, tmp_path, capsys)
        leaf, issuer, root = quirky_chain("unsorted-name", made.endorsement_key())
        swtpm.store(made, 0x01C00002, leaf.ljust(1600, b"\xff"), owner_only=True)
        swtpm.store(made, 0x01C00100, issuer[:100])
        swtpm.store(made, 0x01C00101, issuer[100:] + root + bytes(9))
        assert read_endorsement(made, configured=b"").chain == (leaf, issuer, root)
        assert "certificate_issuer  O=Example TPMs+CN=Issuing CA\n" in show(made, tmp_path, capsys)


@swtpm.needs_swtpm
def test_a_certificate_file_is_sent_whole_and_one_of_another_key_is_noticed(machine, tmp_path, capsys):
    made, _ = machine
    file = tmp_path / "chain.pem"
    leaf, issuer, root = quirky_chain("spelled-default", made.endorsement_key())
    file.write_text(pem(root, b"damaged", issuer, leaf), encoding="utf-16", newline="\r\n")
    assert read_endorsement(made, configured=read_certificate_file(file)).chain == (leaf, root, issuer)
    file.write_bytes(swtpm.endorse(swtpm.manufacturer(), certificates.generate_key().public_key()))
    shown = show(made, tmp_path, capsys, f'certificate = "{file}"')
    assert ("is for another key" in shown, "Example TPMs" in shown) == (True, False)
    file.write_text("<html>")
    with pytest.raises(Refused, match="holds no PEM or DER certificate: download it again"):
        read_certificate_file(file)


@swtpm.needs_swtpm
@pytest.mark.parametrize(
    "indices",
    [
        {0x01C00012: b"\x30\x81\0"},
        {0x01C00003: b"a nonce"},
        {0x01C00004: _ENDORSEMENT_KEY[:-1] + b"\1" + b"padding"},
    ],
    ids=["high-range", "nonce", "template"],
)
def test_the_endorsement_key_is_the_one_that_the_manufacturer_describes(tmp_path, indices):
    with swtpm.running(tmp_path, certified=False) as made:
        default = made.endorsement_key()
        for index, content in indices.items():
            swtpm.store(made, index, content)
        described = made.endorsement_key()
        assert described != default
        assert made.endorsement_certificate() == indices.get(0x01C00012)
        attester = tpm.read_public(made.attest(made.create_key(), csr_der=b"").attestation_public)
        credential = tpm.make_credential(described, attestation_key=attester, secret=b"secret", seed=bytes(32))
        assert made.open_credential(*credential) == b"secret"
