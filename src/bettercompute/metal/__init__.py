"""The pure rules of bare metal: the steps of a workflow, boot leases, the choice of disks, and lists of machines."""
