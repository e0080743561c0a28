"""A Ray head with a ray:// port that stays on the loopback interface.

As a script, it stands in for `ray start --head`, which would probe cloud metadata addresses. Ray
parses the options, and asgrad starts the node. As after the real command, the node stays in the
caller's process group, and the ray:// port opens a moment later.
"""

import os
import signal
import subprocess
import sys
from pathlib import Path

CONFINED = {"RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0"}
"""With these variables, Ray's processes look for no public route."""


def make_client_server_command(ray, port):
    """Return the command that serves ray://127.0.0.1:PORT for the connected local node."""
    (node,) = ray.nodes()
    return [
        sys.executable,
        "-m",
        "ray.util.client.server",
        "--mode=proxy",
        "--host=127.0.0.1",
        f"--port={port}",
        f"--address={ray.get_runtime_context().gcs_address}",
        f"--node-id={node['NodeID']}",
        f"--runtime-env-agent-address=http://127.0.0.1:{node['RuntimeEnvAgentPort']}",
    ]


def hold_node(arguments):
    from ray.scripts.scripts import start

    from asgrad.serving.server.launcher import open_local_ray

    assert arguments[0] == "start"
    options = start.make_context("start", arguments[1:]).params  # this does not run the command
    assert options["head"]
    os.environ["RAY_GCS_SERVER_PORT"] = str(options["port"])
    os.environ["RAY_AUTH_TOKEN_PATH"] = str(Path.home() / ".ray/auth_token")
    os.environ["RAY_TMPDIR"] = "/run"
    with open_local_ray() as (ray, _):
        subprocess.Popen(make_client_server_command(ray, options["ray_client_server_port"]))
        print("ready", flush=True)
        signal.pause()


if __name__ == "__main__":
    if sys.argv[1] == "hold":
        hold_node(sys.argv[2:])
    else:
        command = [sys.executable, __file__, "hold", *sys.argv[1:]]
        holder = subprocess.Popen(command, stdout=subprocess.PIPE)
        sys.exit(holder.stdout.readline() != b"ready\n")
