"""Rules of rollouts: which nodes start next, and how a command's result affects its node."""
