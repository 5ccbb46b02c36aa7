"""Container images, made without Docker and imported into the node."""

import hashlib
import json
import re
import shutil
import tempfile
from pathlib import Path

from node import FILES, PROGRAMS, STATE
from shop.cluster import execute
from support.faults import preloading


async def add_pause():
    with tempfile.TemporaryDirectory(dir=STATE) as root:
        await execute("cc", "-static", "-o", f"{root}/pause", FILES / "pause.c")
        await add("levee.test/pause:1", root, "/pause")


async def add_reloader():
    with tempfile.TemporaryDirectory(dir=STATE) as root:
        install_shell(Path(root))
        shutil.copy(FILES / "reloader", root)
        await add("levee.test/reloader:1", root, "/reloader")


async def add_server(tag, program):
    """The layout of the Containerfile's target `nats-server`, with BusyBox in place of Debian."""
    with tempfile.TemporaryDirectory(dir=STATE) as name:
        root = Path(name)
        install_shell(root)
        for library in re.findall(r"/\S+", await execute("ldd", program)):
            copy(library, root / library.lstrip("/"))
        copy(program, root / "usr/bin/levee")
        (root / "usr/local/bin").mkdir(parents=True)
        (root / "usr/local/bin/nats-server").symlink_to("/usr/bin/levee")
        preloading("faults", root)
        await add(f"registry.example.com/levee:{tag}", root, "nats-server")


def install_shell(root):
    for directory in ("run", "tmp", "var"):
        (root / directory).mkdir()
    (root / "var/run").symlink_to("/run")
    copy(PROGRAMS / "busybox", root / "bin/busybox")
    for name in ("cat", "rm", "sh", "sleep"):
        (root / "bin" / name).symlink_to("busybox")


def copy(source, target):
    target.parent.mkdir(parents=True, exist_ok=True)
    shutil.copy(source, target)


async def add(name, root, entrypoint):
    """Imports a directory as an image of one layer, in the format of `docker save`."""
    with tempfile.TemporaryDirectory(dir=STATE) as directory:
        work = Path(directory)
        await execute("tar", "-C", root, "-cf", work / "layer.tar", ".")
        with (work / "layer.tar").open("rb") as layer:
            digest = hashlib.file_digest(layer, "sha256").hexdigest()
        config = {
            "architecture": (await execute("dpkg", "--print-architecture")).strip(),
            "os": "linux",
            "rootfs": {"type": "layers", "diff_ids": [f"sha256:{digest}"]},
            "config": {"Entrypoint": [entrypoint], "Env": ["PATH=/usr/local/bin:/usr/bin:/bin"]},
        }
        manifest = [{"Config": "config.json", "RepoTags": [name], "Layers": ["layer.tar"]}]
        (work / "config.json").write_text(json.dumps(config))
        (work / "manifest.json").write_text(json.dumps(manifest))
        await execute(
            "tar", "-C", work, "-cf", work / "image.tar", "manifest.json", "config.json", "layer.tar"
        )
        await execute("ctr", "--namespace", "k8s.io", "images", "import", work / "image.tar")
