"""A real Kubernetes control plane and a host that may join it, in namespaces with only a loopback interface.

The folder `root` is that host's root as `bcd` sees it. There is no container runtime, so the kubelet ends soon after
its start, and a small web server answers kubeadm's health check in its place.
"""

import contextlib
import json
import shutil
import subprocess
import sys

import pytest
from cryptography import x509

from bettercompute.pki.certificates import spki_sha256
from tests.e2e.conftest import until
from tests.hosts.namespaces import Namespace

PROGRAMS = ("etcd", "kube-apiserver", "kube-controller-manager", "kubeadm", "kubelet", "unshare")
TOKEN = "abcdef.0123456789abcdef"

# The kubelet would change kernel settings and control groups, so it finds both read-only.
_BOOT = """
hostname worker
echo 1 >/proc/sys/net/ipv4/ip_forward
mount -t tmpfs none /run
mount -t tmpfs none /var/log
mkdir /run/etc /run/work
mount -t overlay none -o lowerdir=/etc,upperdir=/run/etc,workdir=/run/work /etc
mkdir -p /etc/kubernetes
mount --bind "$1/etc/kubernetes" /etc/kubernetes
mount --bind "$1/var/lib" /var/lib
mount --bind /proc/sys /proc/sys
for place in /proc/sys $(findmnt -Rnlo TARGET /sys); do mount -o remount,bind,ro "$place"; done
echo booted
read -r _
"""
# The real kubeadm, with shorter waits, and without the checks of the kernel and the container runtime.
_KUBEADM = """#!{python} -S
import json, subprocess, sys
config = None
if sys.argv[1] == "join":
    config = json.load(sys.stdin)
    config["timeouts"] = dict(discovery="12s", kubeletHealthCheck="10s", tlsBootstrap="60s")
    config["nodeRegistration"]["ignorePreflightErrors"] = ["CRI", "SystemVerification", "Swap"]
sys.exit(subprocess.run({command!r} + sys.argv[1:], input=json.dumps(config), text=True).returncode)
"""
# What the kubelet's systemd unit does. The file `flags` has further flags.
_SYSTEMCTL = """#!/bin/sh
case $1 in
  is-active) echo active ;;
  restart) . /var/lib/kubelet/kubeadm-flags.env
    setsid kubelet --bootstrap-kubeconfig=/etc/kubernetes/bootstrap-kubelet.conf \\
      --kubeconfig=/etc/kubernetes/kubelet.conf --config=/var/lib/kubelet/config.yaml --address=127.0.0.1 \\
      $KUBELET_KUBEADM_ARGS $(cat "$HOME/flags") >>"$HOME/kubelet.log" 2>&1 </dev/null & ;;
esac
"""


class Cluster:
    def __init__(self, folder, *, first_pid, stack):
        self.root = folder / "root"
        self._folder, self._stack = folder, stack
        (folder / "bin").mkdir()
        for name in PROGRAMS:
            (folder / "bin" / name).symlink_to(shutil.which(name))
        self._inside = [
            *(shutil.which("nsenter"), f"--target={first_pid}", "--mount", "--net", "--uts"),
            f"--pid=/proc/{first_pid}/ns/pid_for_children",
            *("/usr/bin/env", "-i", f"--chdir={folder}"),
            *(f"HOME={folder}", f"PATH={folder}/bin:/usr/sbin:/usr/bin:/sbin:/bin"),
        ]
        kubeadm = _KUBEADM.format(python=sys.executable, command=[*self._inside, "kubeadm"])
        for path, text in ((self.root / "usr/bin/kubeadm", kubeadm), (folder / "bin/systemctl", _SYSTEMCTL)):
            path.write_text(text)
            path.chmod(0o755)
        (folder / "flags").touch()

    def run(self, *argv):
        return subprocess.run([*self._inside, *argv], capture_output=True, text=True, check=False)

    def start_control_plane(self):
        """Start all but kube-controller-manager, and return the settings of `host.k8s_join`."""
        version = {"apiVersion": "kubeadm.k8s.io/v1beta4"}
        node = {
            "kind": "InitConfiguration",
            "localAPIEndpoint": {"advertiseAddress": "192.0.2.1"},
            "nodeRegistration": {"name": "control", "criSocket": "unix:///run/none.sock"},
            "bootstrapTokens": [{"token": TOKEN}],
        }
        cluster = {
            "kind": "ClusterConfiguration",
            "kubernetesVersion": self.run("kubeadm", "version", "-o", "short").stdout.strip().partition("-")[0],
            "controlPlaneEndpoint": "127.0.0.1:6443",
            "certificatesDir": str(self._folder / "pki"),
            "encryptionAlgorithm": "ECDSA-P256",
        }
        (self._folder / "init.yaml").write_text("\n---\n".join(json.dumps(version | part) for part in (node, cluster)))
        self._phase("certs all")
        self._phase(f"kubeconfig super-admin --kubeconfig-dir {self._folder}")
        self._start("etcd --data-dir /run/etcd")
        self._start(
            "kube-apiserver --bind-address 127.0.0.1 --advertise-address 192.0.2.1 --endpoint-reconciler-type none "
            "--etcd-servers http://127.0.0.1:2379 --authorization-mode Node,RBAC --enable-bootstrap-token-auth "
            "--client-ca-file pki/ca.crt --tls-cert-file pki/apiserver.crt --tls-private-key-file pki/apiserver.key "
            "--service-account-issuer https://k8s.invalid --service-account-key-file pki/sa.pub "
            "--service-account-signing-key-file pki/sa.key --service-cluster-ip-range 10.96.0.0/16"
        )
        for phase in ("upload-config all", "bootstrap-token"):  # kubeadm waits for the API server
            self._phase(f"{phase} --kubeconfig super-admin.conf")
        authority = x509.load_pem_x509_certificate((self._folder / "pki/ca.crt").read_bytes())
        hashes = [f"sha256:{spki_sha256(authority)}"]
        return {"api_server": "127.0.0.1:6443", "ca_cert_hashes": hashes, "token_ref": "secret://k8s"}

    def sign_tokens(self):
        self._start_controllers("bootstrapsigner")

    def let_kubelets_in(self):
        """Issue certificates, and make the kubelet wait for its own before it ends."""
        self._start_controllers("csrapproving,csrsigning")
        (self._folder / "flags").write_text("--rotate-certificates=false")
        (self._folder / "healthz").write_text("ok")
        self._start(f"{sys.executable} -m http.server --bind 127.0.0.1 10248")

    def _start_controllers(self, names):
        log = self._start(
            f"kube-controller-manager --controllers {names} --kubeconfig super-admin.conf --secure-port 0 "
            "--leader-elect=false --cluster-signing-cert-file pki/ca.crt --cluster-signing-key-file pki/ca.key"
        )
        until(lambda: "Caches are synced" in log.read_text(), what="kube-controller-manager")

    def _phase(self, words):
        done = self.run("kubeadm", "init", "phase", *words.split(), "--config", "init.yaml")
        assert done.returncode == 0, done.stderr

    def _start(self, command):
        """Start a server, which ends with the namespaces. Return its log."""
        log = self._folder / f"server-{len(list(self._folder.glob('server-*')))}.log"
        with log.open("w") as output:
            self._stack.enter_context(subprocess.Popen([*self._inside, *command.split()], stdout=output, stderr=output))
        return log


@contextlib.contextmanager
def cluster(folder):
    for name in PROGRAMS:
        if not shutil.which(name):
            pytest.skip(f"{name} is not installed")
    for name in ("etc/kubernetes", "var/lib", "usr/bin"):
        (folder / "root" / name).mkdir(parents=True)
    unshare = ("unshare", "--mount", "--uts", "--pid", "--fork", "--kill-child", "--mount-proc")
    with Namespace() as network, contextlib.ExitStack() as stack:
        command = network.command(*unshare, "sh", "-ec", _BOOT, "boot", folder / "root")
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        first = stack.enter_context(subprocess.Popen(command, text=True, **pipes))
        try:
            if (said := first.stdout.readline()) != "booted\n":
                assert "ermitted" in said or "ermission denied" in said, said
                pytest.skip(f"cannot make namespaces: {said}")
            yield Cluster(folder, first_pid=first.pid, stack=stack)
        finally:
            first.kill()
