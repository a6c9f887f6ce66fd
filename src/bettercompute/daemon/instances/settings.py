"""The settings of this package. They are defined beside the configuration, which must not import the package."""

from bettercompute.daemon.instance_settings import InstancesSettings

__all__ = ["InstancesSettings"]
