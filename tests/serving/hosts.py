"""Four hosts in network namespaces: a head with the server, two nodes, and one ray:// client.

Usage, as root inside new network, mount and PID namespaces:
python hosts.py FOLDER N_KILLS [OPTION OF SERVE ...]

Each worker process (a "life", from its start until it is killed) adds 1 per step to its own
coordinate of the model, and records every job whose update the server has answered. No host has a
route to the outside, and all processes end with this one.

Without options, loads are slow, so that the default recipe adapts. That needs two workers, so the
first life of host 2 outlasts the next N_ADAPTED, which are killed only once they have momentum.
"""

import itertools
import os
import random
import secrets
import signal
import subprocess
import sys
import time
from pathlib import Path

HEAD = "10.99.0.1"
N_LIVES = 140
N_ADAPTED = 20
BLOCK = 1024  # int2z is exact up to float32 rounding if only one value of a block is not zero
STEP = 0.005


def shell(command):
    subprocess.run(command, shell=True, check=True)


def on_host(host, *command):
    return ["ip", "netns", "exec", f"h{host}", sys.executable, *map(str, command)]


def main(folder, n_kills, options):
    shell("mount -t tmpfs none /run && ip link add bridge type bridge && ip link set bridge up")
    os.environ.update(
        RAY_AUTH_MODE="token", RAY_AUTH_TOKEN=secrets.token_hex(32), RAY_TMPDIR="/run",
        RAY_USAGE_STATS_ENABLED="0", OMP_NUM_THREADS="1",
        RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER="0",  # Ray's processes then look for no public route
    )  # fmt: skip
    for host in (1, 2, 3, 4):
        inside = f"ip -n h{host}"
        shell(
            f"ip netns add h{host} && ip link add v{host} type veth peer eth0 netns h{host} && "
            f"ip link set v{host} master bridge up && {inside} addr add 10.99.0.{host}/24 dev eth0 "
            f"&& {inside} link set eth0 up && {inside} link set lo up"
        )
    for host in (1, 2, 3):
        subprocess.run(on_host(host, __file__, "node", host), check=True, stdout=subprocess.DEVNULL)
    server = subprocess.Popen(
        on_host(
            1, "-m", "asgrad", "serve", "--address", f"{HEAD}:6379", "--out", folder / "run",
            "--worker-timeout", 3, "--until-time", 3600, "--quiet", *options,
        )
    )  # fmt: skip
    n_remote_kills = n_kills // 10  # a ray:// connection takes seconds to open
    shares = {
        2: (n_kills - n_remote_kills) // 2,
        3: (n_kills - n_remote_kills + 1) // 2,
        4: n_remote_kills,
    }
    killers = [
        subprocess.Popen(on_host(host, __file__, "killer", host, folder, share, *options))
        for host, share in shares.items()
    ]
    assert [killer.wait() for killer in killers] == [0, 0, 0]
    server.send_signal(signal.SIGTERM)
    assert server.wait() == 130


def start_node(host):
    """Run `ray start` without its probes of cloud metadata addresses and of a public route."""
    import ray._private.node
    from ray.scripts.scripts import main

    ray._private.node.Node.start_api_server = lambda *arguments, **options: None
    ray._private.services.node_ip_address_from_perspective = lambda *_, **__: f"10.99.0.{host}"
    ray._private.ray_constants.ENABLE_RAY_CLUSTER = True  # or it refuses to join; not inherited
    role = ["--address", f"{HEAD}:6379"]
    if host == 1:
        role = ["--head", "--include-dashboard=false", "--ray-client-server-port=10001"]
    sys.argv = ["ray", "start", *role, f"--node-ip-address=10.99.0.{host}", "--num-cpus=1"]
    sys.argv.append("--object-store-memory=100000000")
    main()


def kill_workers(host, folder, n_kills, adapts):
    """Start workers one after another, and kill each at a random moment after its first update."""
    import ray  # noqa: F401
    import torch

    import asgrad as ag
    from asgrad.serving.payload_encoder import load_payload_kernels

    load_payload_kernels("float64")  # like the imports, once for all lives
    join, rng = ag.join, random.Random(host)

    def start(life, awaited="life"):
        record = folder / f"life-{life}"
        if (pid := os.fork()) == 0:
            try:
                run_worker(torch, join, host, life, record, adapts)
            finally:
                sys.excepthook(*sys.exc_info())
                os._exit(1)
        while not (folder / f"{awaited}-{life}").exists():
            assert os.waitpid(pid, os.WNOHANG)[0] == 0
            time.sleep(0.02)
        return pid

    def kill(pid):
        time.sleep(rng.uniform(0, 1))
        os.kill(pid, signal.SIGKILL)
        assert os.waitpid(pid, 0)[1] == signal.SIGKILL

    lives = iter(range(host, 3 * n_kills + host, 3))
    if adapts and host == 2:
        companion = start(next(lives))
        for life in itertools.islice(lives, N_ADAPTED):
            kill(start(life, "momentum"))
        kill(companion)
    for life in lives:
        kill(start(life))


def run_worker(torch, join, host, life, record, adapts):
    import ray

    if host != 4:  # without a default route, Ray cannot guess the address of this host
        ray.init(f"{HEAD}:6379", _node_ip_address=f"10.99.0.{host}", logging_level="error")
    model = torch.nn.ParameterDict({"x": torch.zeros(N_LIVES, BLOCK, dtype=torch.float64)})
    with join(model, address=f"ray://{HEAD}:10001") as worker:
        exchange = worker._exchange
        send, reconnect, steps, previous = exchange._send_update, exchange.reconnect, 0, ""
        load = exchange._load
        momentum = 0.0

        def load_slowly(job, keep_progress=False):
            nonlocal momentum
            if momentum and record.exists():  # the server has answered an update with momentum
                record.with_name(f"momentum-{life}").touch()
            momentum = job.status.momentum if steps and job.differences else 0.0
            time.sleep(2 * STEP if adapts else 0)
            load(job, keep_progress)

        def record_and_send(job):
            nonlocal steps, previous
            if previous:  # the server has answered that update with this job
                with record.open("a") as file:
                    file.write(previous)
            steps, previous = 0, f"{job.row} {steps}\n"
            worker.log(share=job.status.share, momentum=momentum)
            send(job)

        def forget_and_reconnect():  # after a timeout on a busy machine
            nonlocal steps, previous
            steps, previous = 0, ""
            reconnect()

        exchange._send_update, exchange.reconnect = record_and_send, forget_and_reconnect
        exchange._load = load_slowly
        while True:
            model.x.data[life, 0] += 1
            steps += 1
            time.sleep(STEP)
            worker.log(life=life)
            worker.step()


if __name__ == "__main__":
    if sys.argv[1] == "node":
        start_node(int(sys.argv[2]))
    elif sys.argv[1] == "killer":
        kill_workers(int(sys.argv[2]), Path(sys.argv[3]), int(sys.argv[4]), not sys.argv[5:])
    else:
        main(Path(sys.argv[1]), int(sys.argv[2]), sys.argv[3:])
