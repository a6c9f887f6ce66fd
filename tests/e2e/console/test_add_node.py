"""`Add a node` shows the line that installs bcd only where nobody on the way can have changed the page."""

import pytest
from playwright.sync_api import expect

from tests.e2e.conftest import dev_stack
from tests.e2e.console.conftest import PLAIN_HOST, assert_accessible, sign_in
from tests.e2e.console.steps import button, type_token

pytestmark = pytest.mark.foreign


@pytest.mark.long
def test_the_line_is_shown_on_loopback_and_not_over_plain_http(new_page, tmp_path):
    (tmp_path / "bcd-1.0-linux-x86_64.tar.gz").write_bytes(b"an archive")
    (tmp_path / "server.toml").write_text(f'[install]\narchives = "{tmp_path}"\nallow_root = true\n')
    with dev_stack("--config", str(tmp_path / "server.toml")) as stack:
        page = sign_in(new_page(), stack, view="join")
        button(page, "Create a join token").click()
        expect(page.locator(".copyable")).to_contain_text("sha256sum -c && sh install.sh --from")
        expect(page.get_by_role("main")).to_contain_text("Operators may act as root there")
        assert_accessible(page)

        page, elsewhere = new_page(), stack.ready["api"].replace("127.0.0.1", PLAIN_HOST)
        page.goto(f"{elsewhere}/console/join")
        type_token(page, stack.ready["operator_token"])
        button(page, "Create a join token").click()
        expect(page.get_by_role("main")).to_contain_text("came over plain HTTP")
        expect(page.locator(".copyable")).not_to_contain_text("install.sh")
