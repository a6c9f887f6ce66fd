"""Bytes to frames and back: gRPC over HTTP/2 with TLS, Unix sockets and WebSockets.

Its one policy is `refused_addresses`.
"""
