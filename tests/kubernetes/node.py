"""A Kubernetes cluster of one node. Its programs are children of the tests, and end with the namespaces of `isolated`."""

import asyncio
import json
import os
import resource
import secrets
import shutil
import subprocess
from pathlib import Path

from shop.cluster import execute
from support.harness import TIMEOUT, until

PROGRAMS = Path(os.environ["LEVEE_KUBERNETES"])
# Deleted when the tests end.
STATE = Path(os.environ["LEVEE_NODE_STATE"])
FILES = Path(__file__).with_name("node")
# The files in FILES name these too.
DIRECTORY, ADDRESS, PODS = Path("/run/node"), "10.244.0.1", "10.244.0.0/24"
SERVICES = "10.96.0.0/24"
KUBECONFIG = DIRECTORY / "kubeconfig"
# The chart's startup probe allows more, but no scenario has much to copy.
PATIENCE = 5 * TIMEOUT

DAEMONS = [
    "containerd --config containerd.toml",
    "etcd --data-dir etcd --unsafe-no-fsync",
    (
        f"kube-apiserver --etcd-servers http://127.0.0.1:2379 --cert-dir certs --advertise-address {ADDRESS}"
        f" --token-auth-file tokens.csv --service-cluster-ip-range {SERVICES} --service-account-issuer test"
        " --service-account-key-file accounts.key --service-account-signing-key-file accounts.key"
        " --disable-admission-plugins ServiceAccount --kubelet-preferred-address-types InternalIP"
    ),
]
# These need the API server.
CONTROLLERS = [
    (
        "kube-controller-manager --kubeconfig kubeconfig --leader-elect=false --secure-port 0"
        " --flex-volume-plugin-dir /var/lib/flex"
    ),
    "kube-scheduler --kubeconfig kubeconfig --leader-elect=false --secure-port 0",
    (
        f"kubelet --kubeconfig kubeconfig --config kubelet.yaml --node-ip {ADDRESS}"
        f" --max-open-files {resource.getrlimit(resource.RLIMIT_NOFILE)[1]}"
    ),
    # Without the last flag, it would resize the host's table of connections.
    (
        f"kube-proxy --kubeconfig kubeconfig --proxy-mode nftables --cluster-cidr {PODS} --oom-score-adj 0"
        " --conntrack-max-per-core 0"
    ),
    "coredns -conf Corefile",
]


async def start(logs):
    # The user's own cluster, Helm's settings and proxies stay out of it.
    for name in list(os.environ):
        if name.startswith(("HELM_", "KUBE")) or name.lower().endswith("_proxy"):
            del os.environ[name]
    os.environ["PATH"] = f"{PROGRAMS}:{os.environ['PATH']}:/usr/sbin:/sbin"
    os.environ["KUBECONFIG"] = str(KUBECONFIG)
    for name in ("KUBECACHEDIR", "HELM_CACHE_HOME", "HELM_CONFIG_HOME", "HELM_DATA_HOME"):
        os.environ[name] = str(DIRECTORY / name.lower())

    shutil.copytree(FILES, DIRECTORY)
    (DIRECTORY / "bin").symlink_to(PROGRAMS)
    await write_credentials()
    for command in (
        "link set lo up",
        # Without an address of its own, the bridge would take that of a pod, and change it when the pod goes.
        "link add cni0 address 02:00:00:00:00:01 type bridge",
        f"address add {ADDRESS}/24 dev cni0",
        "link set cni0 up",
        f"route add {SERVICES} dev cni0",
    ):
        await execute("ip", *command.split())

    spawn(DAEMONS, logs)
    await poll(lambda: succeeds("kubectl", "get", "--raw", "/readyz"))
    spawn(CONTROLLERS, logs)
    await poll(lambda: succeeds("kubectl", "wait", "--for=condition=Ready", "node/node"))


async def write_credentials():
    token = secrets.token_hex(16)
    (DIRECTORY / "tokens.csv").write_text(f"{token},admin,admin,system:masters\n")
    await execute("openssl", "genrsa", "-out", DIRECTORY / "accounts.key", "2048")
    server = {"server": "https://127.0.0.1:6443", "insecure-skip-tls-verify": True}
    config = {
        "apiVersion": "v1",
        "kind": "Config",
        "current-context": "test",
        "clusters": [{"name": "test", "cluster": server}],
        "users": [{"name": "test", "user": {"token": token}}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
    }
    KUBECONFIG.touch(0o600)
    KUBECONFIG.write_text(json.dumps(config))


def spawn(commands, logs):
    for command in map(str.split, commands):
        with (logs / f"{command[0]}.log").open("w") as log:
            subprocess.Popen(command, cwd=DIRECTORY, stdin=subprocess.DEVNULL, stdout=log, stderr=log)


async def succeeds(*command):
    process = await asyncio.create_subprocess_exec(
        *command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
    )
    return await process.wait() == 0


async def poll(condition):
    """These conditions start a program, so they are checked less often."""
    return await until(condition, PATIENCE, interval=1)


async def kubectl(*arguments):
    return await execute("kubectl", *arguments)


async def get(*arguments):
    return json.loads(await kubectl("get", *arguments, "--output", "json"))


async def add_volumes(count):
    """Each new claim gets one of these empty directories, and no directory is used twice."""
    on_this_node = {"key": "kubernetes.io/hostname", "operator": "In", "values": ["node"]}
    volumes = []
    for _ in range(count):
        path = STATE / f"volume-{secrets.token_hex(4)}"
        path.mkdir()
        spec = {
            "capacity": {"storage": "10Gi"},
            "accessModes": ["ReadWriteOnce"],
            "local": {"path": str(path)},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [on_this_node]}]}},
        }
        volumes.append(
            {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": path.name}, "spec": spec}
        )
    manifest = STATE / "volumes.json"
    manifest.write_text(json.dumps({"apiVersion": "v1", "kind": "List", "items": volumes}))
    await kubectl("create", "--validate=false", "--filename", manifest)


async def keep_pod_logs(logs):
    """The kubelet deletes a log with its pod, so this links each into `logs`. It runs until it is canceled."""
    while True:
        for log in Path("/var/log/pods").glob("*/nats/*.log"):
            _namespace, pod, uid = log.parts[-3].split("_")
            kept = logs / f"{pod}.{uid[:8]}.{log.name}"
            if not kept.exists():
                # A link cannot cross the mount at /var/log.
                os.link(STATE / log.relative_to("/"), kept)
        await asyncio.sleep(1)
