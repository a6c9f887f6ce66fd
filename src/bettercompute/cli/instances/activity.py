"""`better-compute instances activity`: what has happened to an instance, and who asked for it."""

from __future__ import annotations

from bettercompute.cli import output
from bettercompute.cli.client import ApiClient, path_of
from bettercompute.cli.instances.options import Instance
from bettercompute.cli.options import Api, Csv, Json, Wide
from bettercompute.cli.tables import Column
from bettercompute.cli.times import dated

__all__: list[str] = []


def activity(instance: Instance, api: Api = None, json: Json = False, wide: Wide = False, csv: Csv = False) -> None:
    """List what has happened to an instance and who asked for it, the newest first.

    \b
    Example:
      better-compute instances activity web-1
    """
    output.check_one_format(json=json, csv=csv)
    events = ApiClient.from_environment(api).pages(path_of("instances", instance, "activity"))
    if json:
        output.print_json_lines(events)
        return
    output.print_table(
        [Column(name="at", show=lambda at: dated(at) or ""), "by", Column(name="what", text=True)],
        ([event["at"], event["actor"] or event["by"], event["text"]] for event in events),
        wide=wide,
        csv=csv,
        empty="nothing has happened to it",
    )
