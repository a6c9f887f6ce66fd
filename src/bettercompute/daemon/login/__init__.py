"""What a login on this host gives a program: environment, limits, umask and home. See docs/fleet/login.md.

bcd reads the files of PAM's modules and does not call PAM. A PAM session runs the host's modules as root, and any of
them can hang or refuse, just when a broken host needs a way in. A line that cannot be used is skipped.
"""
