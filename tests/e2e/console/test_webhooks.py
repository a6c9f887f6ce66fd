"""Webhooks in the console's Settings."""

import pytest
from playwright.sync_api import expect

from tests.e2e.console.conftest import assert_accessible, sign_in
from tests.e2e.console.steps import button, close_button, submit
from tests.webhook_receiver import Receiver

pytestmark = [pytest.mark.foreign, pytest.mark.long]


def test_an_admin_adds_fixes_and_removes_a_webhook(stack, page):
    sign_in(page, stack, view="settings?tab=webhooks")
    dialog, row = page.get_by_role("dialog"), page.get_by_role("row").filter(has_text="on-call")
    with Receiver(lambda *_: 500) as receiver:
        button(page, "New webhook…").click()
        submit(
            page,
            "Add",
            {"Name": "on-call", "URL": f"{receiver.url}/unlisted-path", "Events": "dispatch.*, node.locked"},
        )
        secret = dialog.locator(".copyable code").text_content()
        close_button(dialog).click()

        stack.client.post("/v1/dispatch/pause", {"kind": "disk.wipe", "reason": "a drill"})
        stack.client.post("/v1/dispatch/resume", {"kind": "disk.wipe"})
        expect(row).to_contain_text("it answers 500")
        assert "unlisted-path" not in page.content()
        assert_accessible(page)
        button(row, "Test").click()
        expect(dialog.get_by_role("alert")).to_contain_text("it answers 500")
        close_button(dialog).click()

        receiver.answer = lambda request, _: 500 if request.json["type"] == "dispatch.paused" else 200
        button(row, "Change…").click()
        dialog.get_by_label("Skip the event").check()
        submit(page, "Save")
        expect(row).to_contain_text("1 event")
        assert receiver.requests[-1].verify(secret)["type"] == "dispatch.resumed"

        button(row, "New secret…").click()
        submit(page, "Replace")
        secret = dialog.locator(".copyable code").text_content()
        close_button(dialog).click()
        button(row, "Test").click()
        expect(dialog).to_contain_text("accepted with 200")
        assert receiver.requests[-1].verify(secret)["type"] == "webhook.test"
        close_button(dialog).click()

    button(row, "Remove…").click()
    submit(page, "Remove")
    expect(row).to_have_count(0)
