"""A one-node Slurm cluster that runs examples/slurm_job.sh, and requeues it while it trains.

Usage, as root inside new network, mount, UTS and PID namespaces, in an empty folder:
sh -c 'python slurm_cluster.py; exit'

The shell reaps orphans; Slurm would wait for them forever.
The node has four pretend GPUs and no route to the outside. All processes end with this one. The
run folder is copied to `preempted` between the two attempts, and `job.txt` gets the job record.
"""

import json
import os
import secrets
import shutil
import subprocess
import sys
import time
from pathlib import Path

from ray_head import CONFINED

HERE = Path(__file__).parent
JOB_SCRIPT = HERE.parents[1] / "examples/slurm_job.sh"
SETTINGS = """\
ClusterName=test
SlurmctldHost=node(127.0.0.1)
SlurmUser=root
AuthInfo=socket=/run/munge.socket,cred_expire=15
StateSaveLocation=/run/state
SlurmdSpoolDir={folder}/spool
SlurmctldLogFile={folder}/slurmctld.log
SlurmdLogFile={folder}/slurmd.log
ProctrackType=proctrack/pgid
TaskPlugin=task/none
MpiDefault=none
MailProg=/bin/true
MessageTimeout=60
KillWait=20
SchedulerParameters=sched_interval=2
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU
SlurmdParameters=config_overrides
GresTypes=gpu
NodeName=node NodeAddr=127.0.0.1 CPUs=32 Gres=gpu:4
PartitionName=main Nodes=node Default=YES State=UP
"""


def shell(command):
    return subprocess.run(command, shell=True, check=True, stdout=subprocess.PIPE, text=True).stdout


def isolate(folder):
    """Give this machine another name, and hide the real one's name servers and runtime files."""
    (folder / "hosts").write_text("127.0.0.1 localhost node\n")
    shell("hostname node && ip link set lo up")
    # Slurm resolves IPv4 addresses only if an interface other than the loopback has one.
    shell("ip link add v0 type veth peer name v1 && ip addr add 10.98.0.1/32 dev v0")
    shell("mount --bind hosts /etc/hosts && mount --bind /dev/null /etc/resolv.conf")
    for path in ("/run", "/dev/shm", "/sys/fs/cgroup"):
        shell(f"mount -t tmpfs none {path}")


def start_slurm(folder):
    (folder / "spool").mkdir()
    (folder / "slurm.conf").write_text(SETTINGS.format(folder=folder))
    (folder / "gres.conf").write_text("Name=gpu File=/run/gpu[0-3]\n")
    (folder / "cgroup.conf").write_text("CgroupPlugin=cgroup/v1\n")
    os.environ["SLURM_CONF"] = str(folder / "slurm.conf")
    shell("mkdir /run/state && touch /run/gpu0 /run/gpu1 /run/gpu2 /run/gpu3")
    shell("mungekey --create --keyfile /run/munge.key")
    files = " ".join(f"--{kind}-file /run/munge.{kind}" for kind in ("key", "pid", "log", "seed"))
    for daemon in (f"munged --force --socket /run/munge.socket {files}", "slurmctld", "slurmd"):
        subprocess.run(daemon.split(), check=True)


def prepare_user(folder):
    """Provide what the job script expects: a token, train.py, and the three commands."""
    (folder / ".ray").mkdir()
    (folder / ".ray/auth_token").write_text(secrets.token_hex(32))
    shutil.copy(HERE / "slurm_script.py", folder / "train.py")
    (folder / "bin").mkdir()
    for name, arguments in {
        "python": "",
        "asgrad": "-m asgrad",
        "ray": HERE / "ray_head.py",
    }.items():
        path = folder / "bin" / name
        path.write_text(f'#!/bin/sh\nexec "{sys.executable}" {arguments} "$@"\n')
        path.chmod(0o755)
    os.environ.update(CONFINED, HOME=str(folder), OMP_NUM_THREADS="1")
    os.environ["PATH"] = f"{folder / 'bin'}:{os.environ['PATH']}"


def get_state(job):
    return shell(f"squeue --noheader --states=all --jobs={job} --format=%T").strip()


def is_over(job):
    return get_state(job) not in ("PENDING", "RUNNING", "COMPLETING")


def wait_until(condition):
    while not condition():
        time.sleep(0.5)


def main():
    folder = Path.cwd()
    isolate(folder)
    start_slurm(folder)
    prepare_user(folder)
    job = shell(f"sbatch --parsable --ntasks=3 --output=job.log '{JOB_SCRIPT}'").strip()
    status = folder / "runs" / job / "status.json"

    def is_training():
        assert not is_over(job)
        workers = json.loads(status.read_text())["workers"] if status.exists() else []
        return any(worker["n_updates"] >= 3 for worker in workers)

    wait_until(is_training)
    shell(f"scontrol requeuehold {job}")
    wait_until(lambda: get_state(job) == "PENDING")
    shutil.copytree(status.parent, folder / "preempted")
    shell(f"scontrol release {job}")
    wait_until(lambda: is_over(job))
    (folder / "job.txt").write_text(shell(f"scontrol show job {job}"))


if __name__ == "__main__":
    main()
