"""Run a command twice; according to the release's README, it overwrites its output."""

from golden import command

for _ in range(2):
    command(
        "simulate ringmaster:max_delay=8,stop_stale=true --times poisson --steps 1000 --out trace"
    )
