"""What `bcd ramdisk` does to the machine that it runs on: wiping disks, writing images, and leaving."""
