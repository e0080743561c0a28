"""Run asgrad replay --method-stepsize, as in the release's README."""

from golden import command

command("simulate ringmaster:max_delay=8,stop_stale=true --times poisson --steps 1000 --out trace")
command("replay trace --stepsizes 0.05,0.1 --method-stepsize koloskova")
