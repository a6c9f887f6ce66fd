"""The node's identity: joining, keys in a TPM, and the files on disk. Renewal is in `daemon.renewal`."""
