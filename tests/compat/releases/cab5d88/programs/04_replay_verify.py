"""Run asgrad replay --verify, as in the release's README."""

from golden import command

command("train --method shuffled --slowdown 1,1,1,5 --workers 4 --steps 2000")
command("replay runs/train --verify")
