"""Running commands: the executor, progress reports and child processes."""
