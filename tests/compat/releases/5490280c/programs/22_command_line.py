"""Run the commands with a plugin file and read their tables with PyArrow."""

from pathlib import Path

import pyarrow.parquet as pq
from golden import command, expect


def column(path, name):
    return pq.read_table(path)[name].to_pylist()


Path("mine.py").write_text("""
from dataclasses import dataclass
import asgrad as ag

@dataclass
class Skip(ag.Method):
    oldest: int = 2
    name = "skip"

    def start(self, server):
        for worker in range(server.n_workers):
            server.assign(worker)

    def arrive(self, server, worker, read_step):
        if server.step - read_step <= self.oldest:
            server.apply()
            server.take_step()
        else:
            server.drop()
        server.assign(worker)
""")
data = "--data breast-cancer --workers 4"

assert "ringmaster" in command("methods")
assert "mishchenko" in command("paper")
command("--with mine.py simulate skip:oldest=3 --times poisson --workers 4 --steps 50 --out trace")
expect("steps", column("trace/steps.parquet", "time"))

command(
    f"train {data} --on virtual --times linear --method shuffled --steps 60 --evaluate-every 20"
)
command("train --resume runs/train --steps 100")
expect("trained", column("runs/train/metrics.parquet", "gradient_norm"))
for line in ("verify", "show", "certify --quick", "replay --stepsizes 0.05,0.1 --recipe koloskova"):
    assert command(f"{line} runs/train")

asked = "--split label --stepsizes 0.05,0.2 --until-time 30 --seeds 1 --evaluations 5"
command(f"compare {data} {asked} --methods 'sync shuffled:wait=1|2' --out few")
expect("methods", sorted(set(column("few/results.parquet", "method"))))
expect("compared", sorted(column("few/results.parquet", "gradient_norm")))
assert Path("few/report.html").is_file()

assert "sync" in command("advise --times linear --workers 4")
assert "pure" in command(f"consistency {data} --systems 'sync pure' --split shared --steps 50")
command("simulate puer --steps 5", codes=(2,))
