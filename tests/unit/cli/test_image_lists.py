"""The command line asks for images apart from backups, also of an API that cannot tell them apart."""

from types import SimpleNamespace

import pytest

from bettercompute.cli.instances.image_builds import every_image
from bettercompute.protocol.statuses import Reason, refuse

IMAGE, BACKUP = {"name": "debian"}, {"name": "web-1", "backup_of": "web"}


@pytest.mark.parametrize("known", [{}, {"kind": "all"}, {"kind": "all", "backups": "false"}])
def test_only_the_parameters_that_an_api_refuses_are_left_out(known):
    answered = []

    def pages(_path, **query):
        if query.keys() - known.keys():
            raise refuse(Reason.BAD_REQUEST, "unknown parameter")
        answered.append(query)
        return [IMAGE] if "backups" in query else [IMAGE, BACKUP]

    assert every_image(SimpleNamespace(pages=pages), backups=False) == [IMAGE]
    assert answered == [known]
