"""Run the command line against an API client that answers from a script."""

import pytest
from typer.testing import CliRunner

from bettercompute.api_access import patience
from bettercompute.cli import batch_run
from bettercompute.cli.application import app
from bettercompute.cli.client import ApiClient


class Api:
    """Gives its answers in turn, and the last one for ever."""

    def __init__(self, *answers):
        self.answers, self.asked = list(answers), []

    def _answer(self, *request):
        self.asked.append(request)
        answer = self.answers.pop(0) if len(self.answers) > 1 else self.answers[0]
        if isinstance(answer, Exception):
            raise answer
        return answer

    def get(self, path, **query):
        return self._answer("GET", path, *filter(None, [query]))

    def delete(self, path):
        return self._answer("DELETE", path)

    def patch(self, path, body):
        return self._answer("PATCH", path, body)

    def post(self, path, body, *, idempotency_key=None):
        return self._answer("POST", path, body, idempotency_key)

    def pages(self, path, **query):
        return self._answer("GET", path, query)


@pytest.fixture
def run(monkeypatch):
    monkeypatch.setattr(patience, "_FIRST_PAUSE_S", 0.001)
    monkeypatch.setattr(batch_run, "RETRY_S_MIN", 0.001)

    def invoke(api, line, typed=""):
        monkeypatch.setattr(ApiClient, "from_environment", lambda _: api)
        return CliRunner().invoke(app, line.split(), input=typed, catch_exceptions=False)

    return invoke
