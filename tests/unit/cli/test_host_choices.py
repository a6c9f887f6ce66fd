"""The options of `bcd install-unit` reach a configuration that has no settings yet, and no other."""

import pytest

from bettercompute.cli import bcd, units
from bettercompute.daemon import config
from bettercompute.pki import certificates, keyfiles

KEY = certificates.generate_key()


@pytest.fixture
def path(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    for name in ("XDG_CONFIG_HOME", "XDG_STATE_HOME"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr(units, "compile_byte_code", lambda: None)
    monkeypatch.chdir(tmp_path)
    (tmp_path / "key").write_bytes(keyfiles.key_to_pem(KEY))
    saved_on_windows = b"\xef\xbb\xbf" + keyfiles.public_key_to_pem(KEY.public_key()).replace(b"\n", b"\r\n")
    (tmp_path / "key.pub").write_bytes(saved_on_windows)
    return tmp_path / "bcd.toml"


def install(path, *options):
    return bcd.run(["install-unit", "--user", "--config", str(path), *options])


@pytest.mark.parametrize("before", [None, "", "[access]\n[update]\n#trial_s = 60\n"])
def test_choices_go_into_a_configuration_without_settings(path, before, capsys):
    if before is not None:
        path.write_text(before)
    for _ in range(2):
        assert install(path, "--allow-root", "--release-key", "key.pub", "--websocket-url", "wss://gw:8445") == 0
    written = config.load(path)
    assert (written.access.root, written.websocket.url) == (True, "wss://gw:8445")
    assert [key.read_bytes() for key in written.update.release_keys] == [keyfiles.public_key_to_pem(KEY.public_key())]
    assert "warning" not in capsys.readouterr().err


def test_a_configuration_with_settings_is_kept(path, capsys):
    path.write_text("[access]\nroot = false\n")
    assert install(path, "--allow-root") == 0
    assert path.read_text() == "[access]\nroot = false\n"
    assert "write into it [access] root = true" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("option", "value", "why"),
    [
        ("--release-key", "key", "name its public half"),
        ("--release-key", "none.pub", "cannot be read"),
        ("--websocket-url", 'wss://gw"\nroot = true', "wss://HOST:PORT"),
        ("--proxy-ca-file", "key.pub", "no certificate"),
    ],
)
def test_a_wrong_choice_writes_nothing(path, option, value, why, capsys):
    assert install(path, option, value) == 2
    assert why in capsys.readouterr().err
    assert not path.exists()
