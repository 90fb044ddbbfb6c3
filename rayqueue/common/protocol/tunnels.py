"""The RPCs through which `rayqueue proxy` reaches every process of a cluster over connections to one broker.

    client --- proxy --- broker --- process

The proxy has one local port for each process, at a fixed distance from its first port. For each connection of a client,
it opens a *tunnel*, which is a connection to the broker that carries the client's bytes. The broker passes them to the
process, which treats them as a new connection. The client therefore authenticates with that process itself.

A request names a process only by that distance, so a tunnel cannot lead to any other host or port.
"""

from __future__ import annotations

from typing import Annotated

import msgspec

from rayqueue.common.config.listeners import PORT_MAX
from rayqueue.common.protocol.api import Api, Empty
from rayqueue.common.protocol.versions import ApiMessage, FrozenApiMessage

# With its headers, a frame of this size is still a small frame, which needs no memory of its own.
MAX_CHUNK_BYTES = 60_000
# The proxy starts with this credit. The broker starts without credit.
UPSTREAM_WINDOW_BYTES = 256 * 1024


class ProxyAddress(FrozenApiMessage, frozen=True):
    """The host and the first port of a proxy, from which a process derives the addresses for the proxy's clients."""

    host: Annotated[str, msgspec.Meta(max_length=64)]
    first_port: Annotated[int, msgspec.Meta(ge=1, le=PORT_MAX)]


class ProxyPorts(ApiMessage):
    """The distances from its first port at which a proxy must listen.

    Attributes:
        offsets: One distance for each process.
        broker_offsets: Those of the brokers, which are the bootstrap servers.
    """

    offsets: list[int]
    broker_offsets: list[int]


class OpenTunnelRequest(ApiMessage):
    """Makes the connection a tunnel to the process at one of the `ProxyPorts`. It ends when either side closes.

    Attributes:
        is_same_user: Whether the client has the proxy's Unix user. If the proxy is the superuser and the cluster admits
            its owner, such a client counts as the owner.
    """

    port_offset: int
    proxy: ProxyAddress
    is_same_user: bool = False


class TunnelFrame(ApiMessage, gc=False):
    """A part of the stream in either direction.

    Attributes:
        data: The next bytes. Each of them uses one unit of the sender's credit.
        credit: The number of further bytes that the receiver may send.
    """

    data: Annotated[bytes, msgspec.Meta(max_length=MAX_CHUNK_BYTES)]
    credit: Annotated[int, msgspec.Meta(ge=0, le=1 << 30)]


class AcceptTunnelRequest(ApiMessage):
    """Makes a broker's connection the end of a tunnel. After the response, it is a client that has not authenticated.

    Attributes:
        peer: The IP address and the port from which the proxy has connected to the broker.
        is_for_owner: Whether the proxy is the superuser, and has sent `is_same_user`.
    """

    proxy: ProxyAddress
    peer: tuple[str, int]
    is_for_owner: bool = False


DESCRIBE_PROXY_PORTS = Api(10_800, "DescribeProxyPorts", Empty, ProxyPorts)
OPEN_TUNNEL = Api(10_801, "OpenTunnel", OpenTunnelRequest, Empty)
TUNNEL = Api(10_802, "Tunnel", TunnelFrame, TunnelFrame)
ACCEPT_TUNNEL = Api(10_803, "AcceptTunnel", AcceptTunnelRequest, Empty, members_only=True)
