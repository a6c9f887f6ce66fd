"""A restore tells the operator of the old server's configuration only if it sets something else."""

import pytest

from bettercompute.cli.restore_report import has_same_settings


@pytest.mark.parametrize(
    ("old", "is_same"),
    [
        ("# an older comment\n[api]\nport = 9000\n[gateway]\n# port = 8443\n[gateway.limits]\n", True),
        ("\ufeff[api]\r\nport=9000\r\n", True),
        ("[api]\nport = 9001\n", False),
        ("[api]\n# port = 9000\n", False),
        ("[api\n", False),
    ],
)
def test_only_settings_make_a_difference(tmp_path, old, is_same):
    (tmp_path / "old.toml").write_text(old, newline="")
    (tmp_path / "new.toml").write_text("[api]\nport = 9000\n")
    assert has_same_settings(tmp_path / "old.toml", tmp_path / "new.toml") is is_same
