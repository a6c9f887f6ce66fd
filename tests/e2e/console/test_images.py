"""The console offers the catalog on an empty installation, and shows what its command has added."""

import shlex

import pytest
from playwright.sync_api import expect

from tests.e2e.conftest import dev_stack
from tests.e2e.console.conftest import assert_accessible, sign_in
from tests.e2e.console.steps import button, submit
from tests.e2e.image_mirror import Mirror, build, signed_storage
from tests.unit.cli.image_server import image_server

pytestmark = [pytest.mark.foreign, pytest.mark.long]


def test_ticked_systems_become_a_command_that_adds_them(page, tmp_path, monkeypatch):
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    with dev_stack("--nodes", "0") as stack, image_server(tmp_path) as server:
        mirror, command = Mirror(server), page.locator(".copyable code")
        sign_in(page, stack, view="images")
        for number, (name, title) in enumerate({"debian-13": "Debian 13", "rocky-9": "Rocky Linux 9"}.items(), 1):
            mirror.publish_catalog(name, build(number))
            page.get_by_label(title).check()
        expect(command).to_have_text("better-compute images add debian-13 rocky-9 --no-copy")
        assert_accessible(page)
        with signed_storage(stack, tmp_path / "storage"):
            expect(command).to_have_text("better-compute images add debian-13 rocky-9")
            stack.run(*shlex.split(command.inner_text())[1:], "--mirror", mirror.url)
        expect(page.get_by_role("row", name="Rocky Linux 9")).to_contain_text("Copy in backup storage")

        button(page, "Add an image…").click()
        expect(page.get_by_label("Debian 12")).to_be_visible()
        expect(page.get_by_label("Debian 13")).to_have_count(0)
        button(page, "Add by URL…").click()
        for label, text in {"Name": "own", "URL": f"{mirror.url}/own.raw.xz", "SHA-256": "0" * 64}.items():
            page.get_by_label(label, exact=True).fill(text)
        page.get_by_role("dialog").get_by_role("button", name="Add", exact=True).click()
        expect(page.get_by_role("alert")).to_contain_text("compressed with xz")


def test_a_replacement_gets_the_system_that_the_form_shows(page):
    with dev_stack("--nodes", "0") as stack:
        file = {"url": "https://images.invalid/a", "sha256": "ab" * 32, "format": "raw", "firmware": "uefi"}
        stack.client.post("/v1/images", {"name": "own", "os": "windows", "licences": ["windows"], **file})
        sign_in(page, stack, view="images")
        dialog = page.get_by_role("dialog")
        for system, typed, options, stored in (
            (None, "", "--firmware uefi", ("windows", "uefi", ["windows"])),
            ("Linux or other", "none", "--firmware uefi --os other --licence none", ("", "uefi", [])),
        ):
            button(page, "Add an image…").click()
            button(page, "Add by URL…").click()
            dialog.get_by_label("Replace the image").check()
            dialog.get_by_label("Name", exact=True).fill("own")
            expect(dialog.get_by_label("Operating system")).to_have_value("windows")
            if system:
                dialog.get_by_label("Operating system").select_option(label=system)
            dialog.get_by_placeholder("As before").fill(typed)
            button(dialog, "Copy as command").click()
            expect(dialog).to_contain_text(f"{options} --replace")
            submit(page, "Add", {"Name": "own", "URL": "https://images.invalid/b", "SHA-256": "cd" * 32})
            image = stack.client.get("/v1/images/own")
            assert (image["os"], image["firmware"], image["licences"]) == stored
