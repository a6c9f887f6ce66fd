"""Download only those results of a large run that are printed.

A *run* is a batch of commands, one for each node. While the CLI waited for the run, it learned which commands
succeeded. A table prints only the first `ROWS_MAX` results, and a script's report prints each distinct result once, so
the other successes need not be downloaded. Commands that did not succeed are always downloaded in full.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass
from itertools import chain
from typing import Any, Final

from bettercompute.cli.batch_run import retry_unavailable
from bettercompute.cli.client import PAGE_ROWS, ApiClient, path_of
from bettercompute.cli.results import ROWS_MAX
from bettercompute.errors import Refused
from bettercompute.protocol.statuses import Reason, Status

__all__ = ["BatchResults"]

_NOT_SUCCEEDED: Final = "pending,dispatched,acked,running,failed,cancelled,expired"
# Each large group of equal outputs makes the API read the whole run once. With more groups, a listing is cheaper.
_GROUPS_MAX: Final = 10

_Command = dict[str, Any]


@dataclass(frozen=True, slots=True, kw_only=True)
class BatchResults:
    """Reads the commands of a run or a rollout that has ended, in the order in which they were made."""

    client: ApiClient
    batch_id: str
    node_by_command: Mapping[str, str]
    """The node id of each command to read, by command id."""
    succeeded: Collection[str]
    """The ids of the commands that were seen to succeed."""

    def whole(self) -> Iterator[_Command]:
        """Yield every command with all its fields."""
        return self._download()

    def unsuccessful(self) -> Iterator[_Command]:
        """Yield the commands that have not succeeded."""
        if len(self.succeeded) == len(self.node_by_command):
            return
        try:
            yield from self._download(state=_NOT_SUCCEEDED)
        except Refused as refusal:
            if refusal.reason != Reason.BAD_REQUEST:  # an older control plane filters by only one state
                raise
            yield from (command for command in self.whole() if command["state"] != "succeeded")

    def for_table(self) -> Iterator[_Command]:
        """Yield the commands for `results.print_outcome`. Successes past its last row have no `result`."""
        if len(self.succeeded) <= ROWS_MAX:
            return self.whole()
        downloaded: list[_Command] = []
        filled_rows = 0
        for command in self._download(limit=ROWS_MAX):
            downloaded.append(command)
            filled_rows += bool(command["result"])
            if filled_rows == ROWS_MAX:
                # The table is full. Stand-ins do for the other successes; a downloaded command replaces its stand-in.
                return self._with_unsuccessful([*map(self._stand_in_success, self.succeeded), *downloaded])
        return iter(downloaded)

    def for_report(self) -> Iterator[_Command]:
        """Yield the commands for `script_output.Report`. Successes with the same output share one `result`."""
        results = self._results_by_node() if len(self.succeeded) > ROWS_MAX else {}
        # Without a result for every success, download them all.
        if not results or any(self.node_by_command[command_id] not in results for command_id in self.succeeded):
            return self.whole()
        successes = map(self._stand_in_success, self.succeeded)
        return self._with_unsuccessful(command | {"result": results[command["node_id"]]} for command in successes)

    def _results_by_node(self) -> dict[str, Any]:
        """Return the results of the successes. Empty if they differ too much, or the API cannot group them."""
        results: dict[str, Any] = {}
        for group in self._output_groups():
            if group["state"] != "succeeded":
                continue
            # A group names only its first few nodes. Request the others, unless the group has all nodes of the run.
            node_ids = group["first_nodes"]
            if group["count"] == len(self.node_by_command):
                node_ids = self.node_by_command.values()
            elif group["count"] > len(node_ids):
                node_ids = self._get(path_of("batches", self.batch_id, "nodes"), group=group["group"])["nodes"]
            results |= dict.fromkeys(node_ids, self._get(path_of("commands", group["command_id"]))["result"])
        return results

    def _output_groups(self) -> list[dict[str, Any]]:
        """Return the run's commands in groups of equal output. Empty: too many groups, or the API cannot group them."""
        # Large results take several requests to compare. Each response says how many are left.
        not_compared_before = math.inf
        while True:
            try:
                answer = self._get(path_of("batches", self.batch_id, "groups"), limit=_GROUPS_MAX)
            except Refused as refusal:
                if refusal.status is not Status.NOT_FOUND:  # an older control plane lacks the route
                    raise
                return []
            # Give up if there are more groups than the limit, or if this request compared no further results.
            if answer["more_outputs"] or answer["not_compared"] >= not_compared_before:
                return []
            if not answer["not_compared"]:
                return list(answer["outputs"])
            not_compared_before = answer["not_compared"]

    def _stand_in_success(self, command_id: str) -> _Command:
        """Return a stand-in for a command that succeeded, built without a request and without its `result`."""
        known = {"id": command_id, "node_id": self.node_by_command[command_id], "batch_id": self.batch_id}
        return known | {"state": "succeeded", "reason": "", "message": ""}

    def _with_unsuccessful(self, commands: Iterable[_Command]) -> Iterator[_Command]:
        """Return `commands` together with the commands that did not succeed, ordered by id."""
        by_id = {command["id"]: command for command in chain(commands, self.unsuccessful())}
        if len(by_id) < len(self.node_by_command):  # one has succeeded since the wait ended
            return self.whole()
        return (by_id[command_id] for command_id in sorted(by_id))

    def _download(self, *, limit: int = PAGE_ROWS, state: str | None = None) -> Iterator[_Command]:
        """Yield the commands to read, page by page. `limit` is the size of a page."""
        if not self.node_by_command:
            return
        after = None
        while True:
            page = self._get("/v1/commands", batch_id=self.batch_id, state=state, after=after, limit=limit)
            yield from (command for command in page["items"] if command["id"] in self.node_by_command)
            if (after := page.get("next")) is None:
                return

    def _get(self, path: str, **query: str | int | None) -> Any:
        """Send a GET, and retry while the API restarts, so that a listing continues where it was."""
        return retry_unavailable(lambda: self.client.get(path, **query))
