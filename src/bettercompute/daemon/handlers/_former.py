"""The ready-made handlers that the first release exported, for programs that import them through `former_names`."""

from types import MappingProxyType

from bettercompute.daemon.handlers import Handler, diag_nvml, gpu_reset, inventory_refresh, logs_collect, node_reboot

INVENTORY_REFRESH: Handler = inventory_refresh.InventoryRefresh()
_HANDLERS = (diag_nvml.HANDLER, gpu_reset.HANDLER, INVENTORY_REFRESH, logs_collect.HANDLER, node_reboot.HANDLER)
REGISTRY = MappingProxyType({handler.kind: handler for handler in _HANDLERS})
