"""A real Flower deployment on loopback: one SuperLink and its SuperNodes, as in the guide."""

from __future__ import annotations

import json
import os
import re
import shlex
import signal
import socket
import subprocess
import time
from contextlib import suppress
from importlib.metadata import distribution
from pathlib import Path

import asgrad

__all__ = ["APP", "Deployment"]

APP = Path(__file__).parents[3] / "examples/flower_app"
_GUIDE = (Path(__file__).parents[3] / "docs/guide/federated.md").read_text("utf-8")


class Deployment:
    """A SuperLink and the SuperNodes added to it. All are killed on exit.

    Parameters
    ----------
    folder : Path
        Folder for Flower's state and the logs.
    simulated : bool
        Whether to use Flower's simulation instead of SuperNodes.
    """

    def __init__(self, folder: Path, simulated: bool = False):
        self.folder, self._processes = folder, dict[str, subprocess.Popen]()
        self._simulated = simulated
        scripts = next(
            Path(file.locate()).resolve().parent
            for file in distribution("flwr").files or ()
            if file.name == "flower-superlink"
        )
        paths = [str(Path(asgrad.__file__).parents[1]), os.environ.get("PYTHONPATH")]
        self._environment = os.environ | {
            "PATH": os.pathsep.join([str(scripts), os.environ["PATH"]]),
            "PYTHONPATH": os.pathsep.join(filter(None, paths)),
            "RAY_USAGE_STATS_ENABLED": "0",
            "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",  # the simulation's Ray uses loopback only
            "FLWR_HOME": str(folder / "flwr"),
            "FLWR_TELEMETRY_ENABLED": "0",
            "FLWR_DISABLE_UPDATE_CHECK": "1",
        }
        self.port = _free_port()
        (folder / "flwr").mkdir(parents=True)
        connection = self._from_guide(r"\[superlink\.here\][^`]*")
        config = f'[superlink]\ndefault = "here"\n{connection}'
        (folder / "flwr" / "config.toml").write_text(config)

    def __enter__(self) -> Deployment:
        """Start the SuperLink."""
        command = shlex.split(self._from_guide("flower-superlink .*"))
        self._start("superlink", *command, *["--simulation"] * self._simulated)
        end = time.monotonic() + 60
        while time.monotonic() < end:
            try:
                socket.create_connection(("127.0.0.1", self.port), timeout=1).close()
                return self
            except OSError:
                time.sleep(0.2)
        self.__exit__()
        raise TimeoutError(self.log("superlink"))

    def __exit__(self, *error: object) -> None:
        """Kill all processes and their children."""
        for name in list(self._processes):
            self.kill(name)

    def add_node(self, name: str, partition: int, n_partitions: int) -> None:
        """Start a SuperNode."""
        command = shlex.split(self._from_guide("flower-supernode .*"))
        command[command.index("--port") + 1] = str(_free_port())
        config = f"partition-id={partition} num-partitions={n_partitions}"
        command[command.index("--node-config") + 1] = config
        self._start(name, *command)

    def kill(self, name: str) -> None:
        """Kill a process and its children."""
        process = self._processes.pop(name)
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()

    def kill_server_app(self) -> None:
        """Kill the ServerApp process that the SuperLink started."""
        for entry in Path("/proc").glob("[0-9]*/cmdline"):
            with suppress(OSError):
                command = entry.read_bytes().decode("utf-8", "replace")
                if "flwr-serverapp" in command and f"127.0.0.1:{self.port}" in command:
                    os.kill(int(entry.parent.name), signal.SIGKILL)

    def flwr(self, *arguments: str, seconds: float = 60) -> str:
        """Run the Flower CLI and return its output."""
        process = subprocess.run(
            ["flwr", *arguments],
            env=self._environment,
            capture_output=True,
            text=True,
            timeout=seconds,
        )
        assert process.returncode == 0, process.stdout + process.stderr
        return process.stdout

    def run(self, app: Path, **config: object) -> str:
        """Start a run; return its id."""
        run_config = " ".join(f"{name}={json.dumps(value)}" for name, value in config.items())
        nodes = ["--federation-config", "num-supernodes=3"] if self._simulated else []
        options = "--run-config", run_config, "--format", "json", *nodes
        printed = self.flwr("run", str(app), "here", *options)
        return str(json.loads(printed)["run-id"])

    def log(self, name: str) -> str:
        """Return the output of a process."""
        return (self.folder / f"{name}.log").read_text("utf-8", "replace")

    def _from_guide(self, pattern: str) -> str:
        """Return the guide's text that matches `pattern`, with this SuperLink's port."""
        (text,) = re.findall(f"^{pattern}", _GUIDE, re.MULTILINE)
        return text.replace("8000", str(self.port))

    def _start(self, name: str, *command: str) -> None:
        with open(self.folder / f"{name}.log", "wb") as log:
            self._processes[name] = subprocess.Popen(
                command, env=self._environment, stdout=log, stderr=log, start_new_session=True
            )


def _free_port() -> int:
    """Return an unused port."""
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return int(probe.getsockname()[1])
