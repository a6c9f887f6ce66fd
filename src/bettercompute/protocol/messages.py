"""All protobuf messages and enums of agent/v1 and common/v1 under their proto names.

Examples are `messages.Hello`, `messages.Lane` and `messages.LANE_CONTROL`. The other two packages have namespaces,
`messages.site` and `messages.driver`, so that their use is visible. Only this module imports `protocol.gen`, which an
import contract checks.
"""

from google.protobuf.any_pb2 import Any as AnyMessage
from google.protobuf.message import Message

from bettercompute.protocol.gen.agent.v1.commands_pb2 import *  # noqa: F403 - the names are the .proto files' own
from bettercompute.protocol.gen.agent.v1.inventory_pb2 import *  # noqa: F403 - as above
from bettercompute.protocol.gen.agent.v1.session_pb2 import *  # noqa: F403 - as above
from bettercompute.protocol.gen.common.v1.common_pb2 import *  # noqa: F403 - as above
from bettercompute.protocol.gen.driver.v1 import driver_pb2
from bettercompute.protocol.gen.site.v1 import site_pb2

# The base class of all generated messages.
ProtoMessage = Message
# google.protobuf.Any, a message with its type name, as in CommandBody.payload.
PackedMessage = AnyMessage
site = site_pb2
driver = driver_pb2


def comments() -> dict[str, str]:
    """Return the comments of the .proto files, by the full name of the message, field, enum or value."""
    from bettercompute.protocol.gen.comments import COMMENTS  # a daemon never needs them

    return COMMENTS
